"""Prints where a VM would be placed and why, and restricts a VM to named nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import typer

from formation.cli.actions.lookup import label_of
from formation.cli.framework.completion import complete_nodes
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import ConflictError

OnlyOn = Annotated[
    list[str] | None,
    typer.Option(
        "--only-on",
        metavar="NODE",
        help="Give the VM, its disks and its secrets only to this node. Repeat it to name more.",
        autocompletion=complete_nodes,
    ),
]

PLACEMENT_COLUMNS = (
    Column("NODE", lambda row: str(row.get("name", ""))),
    Column("FITS", lambda row: "yes" if row.get("fits") else "no", style=lambda row: "green" if row.get("fits") else "red"),
    Column("WHY", lambda row: str(row.get("why", ""))),
)


def print_placement(cli: Cli, found: Any) -> int:
    """Print a placement explanation with each node's verdict. Return exit status 6 if no node fits, else 0."""
    if not cli.out.is_for_people:
        cli.out.record(found, (), name="next_node")
        return 0 if found["next_node"] else ConflictError.exit_status
    reason_title = "Note" if found.get("phase") == "running" else "Waiting"
    for title, text in (("Node", found.get("node")), ("Why", found.get("why")), (reason_title, found.get("reason"))):
        if text:
            cli.out.line(f"{title}: {text}")
    if service := found.get("service"):
        cli.out.line(f"Service: {service['name']} needs {service['needed_count']} replicas: {service['why']}")
    where = f"on {found['next_node']}" if found["next_node"] else "nowhere"
    cli.out.line(f"{'Now it' if found.get('node') else 'It'} would be placed {where}: {found['next_why']}")
    cli.out.line("")
    cli.out.rows(found["nodes"], PLACEMENT_COLUMNS, name="node_id", empty="No live nodes.")
    return 0 if found["next_node"] else ConflictError.exit_status


def resolve_only_on_flag(cli: Cli, nodes: Sequence[str]) -> tuple[str, ...]:
    """Resolve `--only-on` to node ids, and show them, because any node can choose any name."""
    if not nodes:
        return ()
    from formation.cli.actions.signing import node_names
    from formation.core.model.restriction import resolve_nodes

    names = node_names(cli)
    only_on = resolve_nodes(nodes, names.items())
    for node_id in only_on:
        if node_id not in names:
            cli.out.warn(f"{node_id} has not joined the cluster")
        elif node_id not in nodes:
            cli.out.remark(f"{names[node_id]} is node {node_id}")
    return only_on


def restrict_vms(cli: Cli, vms: Sequence[dict[str, Any]], only_on: tuple[str, ...]) -> None:
    """Replace the restriction of these VMs. If it excludes the node of one of them, none is changed."""
    from formation.cli.vm.resize import send_change
    from formation.core.event import VmRestricted
    from formation.core.model.restriction import is_within, permits

    def risk_order(vm: dict[str, Any]) -> int:
        if vm.get("placement"):
            return 2 if permits(only_on, vm["placement"]["node_id"]) else 0
        # A standby replica may have volumes on an excluded node.
        return 1

    # The node rejects a VM that must move first, and gives the fix.
    for vm in sorted(vms, key=risk_order):
        send_change(cli, str(vm["vm_id"]), VmRestricted(only_on=only_on))
    secrets = {(vm["owner"], vm["spec"]["secrets"]) for vm in vms if vm["spec"].get("secrets")}
    for other in cli.client.rows("/v1/vms", "vms") if secrets and only_on else ():
        spec = other["spec"]
        if (other["owner"], spec.get("secrets")) in secrets and not is_within(spec.get("only_on", ()), only_on):
            cli.out.warn(f"{label_of(other)} has the same secrets and may run on other nodes; restrict it too")
