"""The flags of `formation node`. The node is imported only when it runs, because its libraries load slowly."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from formation.cli.framework.command import root, running_group
from formation.cli.framework.context import Cli

EXAMPLES = (
    "formation node                              run with the configuration file",
    "formation node --print-config               print the effective settings and their sources",
    "formation node --shut-down-guests           before the machine is switched off",
    "formation node --name attic --api-tcp 127.0.0.1:4701",
)


def run_node(
    cli: Cli,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help="The node's name.")] = None,
    data_dir: Annotated[Path | None, typer.Option("--data-dir", metavar="DIR", help="Data directory.")] = None,
    manifest: Annotated[Path | None, typer.Option("--manifest", metavar="FILE", help="The cluster's manifest.")] = None,
    listen: Annotated[
        list[str] | None, typer.Option("--listen", metavar="MULTIADDR", help="Address to listen on for peers.")
    ] = None,
    public_address: Annotated[
        str | None, typer.Option("--public-address", metavar="HOST", help="Address at which published ports are reachable.")
    ] = None,
    api_socket: Annotated[
        Path | None, typer.Option("--api-socket", metavar="FILE", help="Unix socket of the HTTP API.")
    ] = None,
    api_tcp: Annotated[str | None, typer.Option("--api-tcp", metavar="HOST:PORT", help="Also serve the API on TCP.")] = None,
    hypervisor: Annotated[
        Literal["auto", "qemu", "cloud-hypervisor", "none"] | None, typer.Option("--hypervisor", help="Hypervisor to use.")
    ] = None,
    accelerator: Annotated[
        Literal["auto", "kvm", "tcg"] | None, typer.Option("--accelerator", help="tcg is emulation.")
    ] = None,
    vcpus: Annotated[int | None, typer.Option("--vcpus", metavar="COUNT", help="vCPUs offered to VMs.")] = None,
    memory: Annotated[str | None, typer.Option("--memory", metavar="SIZE", help="Memory for VMs, such as 8GiB.")] = None,
    disk: Annotated[str | None, typer.Option("--disk", metavar="SIZE", help="Disk for VMs, such as 100GiB.")] = None,
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"] | None, typer.Option("--log-level", help="Minimum log level.")
    ] = None,
    log_format: Annotated[Literal["auto", "console", "json"] | None, typer.Option("--log-format", help="Log format.")] = None,
    print_config: Annotated[
        bool, typer.Option("--print-config", help="Print all settings with their sources, and exit.")
    ] = False,
    shut_down_guests: Annotated[
        bool, typer.Option("--shut-down-guests", help="Shut down the guests of the stopped node, and exit.")
    ] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Open a copy of the node's state with this version, and exit.")
    ] = False,
) -> None:
    """Run a node in the foreground.

    Ctrl-C or SIGTERM stops the node. Its VMs keep running. To run it at every boot, use `formation node install`.
    """
    from formation.cli.actions.flags import whole_units
    from formation.core.units import GIB, MIB

    flags: dict[str, Any] = {
        "node.name": name,
        "node.data_dir": data_dir and str(data_dir),
        "node.manifest": manifest and str(manifest),
        "node.listen": listen or None,
        "node.public_address": public_address,
        "node.api_socket": api_socket and str(api_socket),
        "node.api_tcp": api_tcp,
        "node.hypervisor": hypervisor,
        "node.accelerator": accelerator,
        "node.vcpus": vcpus,
        "node.memory_mib": None if memory is None else whole_units(memory, "--memory", MIB, "MiB"),
        "node.disk_gib": None if disk is None else whole_units(disk, "--disk", GIB, "GiB"),
        "node.log_level": log_level,
        "node.log_format": log_format,
    }
    from formation.cli.node import run as node

    if check and not print_config:
        cli.out.line(f"This version opens the settings and the state, at height {node.check(flags, config=cli.config)}.")
    elif shut_down_guests and not print_config:
        node.shut_down_guests(flags, config=cli.config)
    else:
        node.run(flags, config=cli.config, print_config=print_config)


group = running_group(run_node, examples=EXAMPLES)
root.add_typer(group, name="node")
