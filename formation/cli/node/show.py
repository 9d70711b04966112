"""`formation node list|show|logs|log-level`: inspect running nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Literal

import typer

from formation.api.host import GET_LOG_LEVEL, SET_LOG_LEVEL
from formation.api.node import LIST_NODES, ShownNode
from formation.cli.actions.flags import Follow, Lines, Since, log_query
from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_nodes
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Format
from formation.cli.framework.terminal_text import DataWriter
from formation.cli.node.command import group
from formation.core.model.trial_period import with_period_apart


def _condition(node: ShownNode) -> str:
    cordon = node.get("cordon", "open")
    return ("live" if node["live"] else "SILENT") + ("" if cordon == "open" else f", {cordon}")


def _promised(node: ShownNode, what: Literal["vcpus", "memory_mib"]) -> str:
    return f"{node['promised'][what]}/{node['capacity'][what]}"


def _promised_cpus(node: ShownNode) -> str:
    millis = node["promised"].get("cpu_millis")
    return f"{millis / 1000}/{node['capacity']['vcpus']}" if millis else _promised(node, "vcpus")


NODE_COLUMNS: tuple[Column[ShownNode], ...] = (
    Column("NODE", lambda node: node["name"]),
    Column("STATE", _condition, style=lambda node: "green" if node["live"] else "red", released="IS"),
    Column("VERSION", lambda node: node["version"]),
    Column("VMS", lambda node: str(node["vms"])),
    Column("CPUS", _promised_cpus, released_text=lambda node: _promised(node, "vcpus")),
    Column("MEMORY", lambda node: _promised(node, "memory_mib") + "MiB"),
    Column("HYPERVISOR", lambda node: node["hypervisor"]),
    Column("LABELS", lambda node: ", ".join(map("=".join, node.get("labels", {}).items())), wide=True),
    Column("ID", lambda node: node["node_id"], wide=True),
)
_ARCHITECTURE: Column[ShownNode] = Column("ARCHITECTURE", lambda node: node.get("architecture", ""))
NODE_FIELDS: tuple[Column[ShownNode], ...] = (
    *(replace(c, title={"VMS": "VMs", "CPUS": "CPUs"}.get(c.title, c.title.capitalize())) for c in NODE_COLUMNS),
    Column("Addresses", lambda node: "\n".join(node["addresses"])),
    replace(_ARCHITECTURE, title="Architecture"),
)


@command(group, "list", examples=("formation node list", "formation node list --columns node,version"), aliases=("ls",))
def list_nodes(cli: Cli) -> None:
    """List the cluster's nodes.

    CPUS and MEMORY show reserved and total capacity. ARCHITECTURE appears unless all nodes run amd64 VMs.
    """
    nodes = sorted(map(with_period_apart, cli.client.fetch(LIST_NODES)), key=lambda node: node["name"])
    is_mixed = any("architecture" in node for node in nodes)
    columns = (*NODE_COLUMNS, _ARCHITECTURE) if is_mixed else NODE_COLUMNS
    cli.out.rows(nodes, columns, name="node_id", empty="No node has announced itself yet. See: formation status")


@command(group, "show", examples=("formation node show attic", "formation node show attic -o json"))
def show_node(
    cli: Cli,
    node: Annotated[str, typer.Argument(metavar="NODE", help="Node name, id or id prefix.", autocompletion=complete_nodes)],
) -> None:
    """Show a node."""
    from formation.core.ids import pick_by_name_or_prefix

    nodes = {each["node_id"]: with_period_apart(each) for each in cli.client.fetch(LIST_NODES)}
    known = [(node_id, each["name"]) for node_id, each in nodes.items()]
    # CSV had the state under the title `Is` in 0.1.0, and under `IS` in 0.2.0.
    fields = (*NODE_FIELDS, Column("Is", _condition)) if cli.out.format is Format.CSV else NODE_FIELDS
    cli.out.record(nodes[pick_by_name_or_prefix(node, candidates=known, what="node")], fields, name="node_id")


@command(group, "logs", examples=("formation node logs -n 20", "formation node logs -f --context attic"), output=False)
def show_log(cli: Cli, follow: Follow = False, lines: Lines = None, since: Since = None) -> None:
    """Show the node's log.

    The node keeps the last 2,000 lines since it started.
    """
    output = DataWriter()
    for data in cli.client.stream("/v1/log", log_query(follow=follow, lines=lines, since=since), timeout_s=None):
        output.write(data)


@command(group, "log-level", examples=("formation node log-level           show the level", "formation node log-level debug"))
def log_level(
    cli: Cli,
    level: Annotated[
        Literal["debug", "info", "warning", "error"] | None, typer.Argument(metavar="[LEVEL]", help="Minimum log level.")
    ] = None,
) -> None:
    """Show or set the log level.

    A change lasts until the node restarts.
    """
    shown = cli.client.fetch(GET_LOG_LEVEL) if level is None else cli.client.post(SET_LOG_LEVEL, body={"level": level})
    cli.out.record(shown, (Column("Level", lambda row: row["level"]),), name="level")
