"""`formation dns setup`: configure this machine to resolve the cluster's names."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.dns import GET_DNS, LIST_DNS_NAMES, DnsName
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.net.dns import group
from formation.core.errors import UnavailableError, UsageError


@command(group, "setup", examples=("sudo formation dns setup", "sudo formation dns setup --undo"), output=False)
def setup(
    cli: Cli,
    hosts: Annotated[bool, typer.Option("--hosts", help="Write the current names to /etc/hosts.")] = False,
    resolv_conf: Annotated[
        bool, typer.Option("--resolv-conf", help="Send all DNS queries to the node, through /etc/resolv.conf.")
    ] = False,
    undo: Annotated[bool, typer.Option("--undo", help="Revert this command's changes.")] = False,
) -> None:
    """Resolve cluster names on this machine.

    Configures the system resolver to query the node for them. A node that runs as root does this automatically where it can.
    """
    from formation.cli.offline import HostFiles

    if hosts + resolv_conf + undo > 1:
        raise UsageError("--hosts, --resolv-conf and --undo exclude each other", hint="formation dns setup --help")
    files = HostFiles()
    if undo:
        for line in files.undo() or ["Nothing to undo."]:
            cli.out.line(line)
        return
    server = cli.client.fetch(GET_DNS)
    places = [_parse_endpoint(text) for text in server["listen"]]
    if hosts:
        cli.out.line(files.use_hosts(_lines(cli.client.fetch(LIST_DNS_NAMES))))
    elif resolv_conf:
        cli.out.line(files.use_resolv_conf(places, forwards=bool(server["forward"])))
    elif not places:
        raise UnavailableError(f"the node's DNS server is off: {server['why_off']}", hint="set node.dns_listen")
    else:
        cli.out.line(files.use_resolver(suffix=server["suffix"], place=places[0]))


def _parse_endpoint(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def _lines(names: list[DnsName]) -> list[str]:
    """Build the lines for /etc/hosts. A name with several VMs gets the address of the first healthy one."""
    lines = []
    for each in names:
        machines = sorted(each["machines"], key=lambda machine: not machine["is_well"])
        address = next(iter([*each["addresses"], *(machine["address"] for machine in machines)]), "")
        # /etc/hosts accepts only IP addresses, not host names.
        if address and (":" in address or address.rpartition(".")[2].isdigit()):
            lines.append(f"{address} {each['name']}")
    return lines
