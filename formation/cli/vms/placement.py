"""Prints where a VM would be placed and why, and restricts a VM to named nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, cast

import typer

from formation.api.vms import LIST_VMS, NodeVerdict, PlacementExplanation, PlacementPreview, ShownVm
from formation.cli.actions.lookup import node_names
from formation.cli.framework.completion import complete_nodes
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.vms.condition import label_of
from formation.core.errors import ConflictError
from formation.core.own_names import own_name

OnlyOn = Annotated[
    list[str] | None,
    typer.Option(
        "--only-on",
        metavar="NODE",
        help="Give the VM, its disks and its secrets only to this node. Repeat it to name more.",
        autocompletion=complete_nodes,
    ),
]

PLACEMENT_COLUMNS: tuple[Column[NodeVerdict], ...] = (
    Column("NODE", lambda row: row["name"]),
    Column("FITS", lambda row: "yes" if row["fits"] else "no", style=lambda row: "green" if row["fits"] else "red"),
    Column("WHY", lambda row: row["why"]),
)


def print_placement(cli: Cli, found: PlacementPreview) -> int:
    """Print a placement explanation with each node's verdict. Return exit status 6 if no node fits, else 0."""
    if not cli.out.is_for_people:
        cli.out.record(found, (), name="next_node")
        return 0 if found["next_node"] else ConflictError.exit_status
    placed = cast("PlacementExplanation", found)
    reason_title = "Note" if placed.get("phase") == "running" else "Waiting"
    for title, text in (("Node", placed.get("node")), ("Why", placed.get("why")), (reason_title, placed.get("reason"))):
        if text:
            cli.out.line(f"{title}: {text}")
    if service := placed.get("service"):
        cli.out.line(f"Service: {service['name']} needs {service['needed_count']} replicas: {service['why']}")
    where = f"on {found['next_node']}" if found["next_node"] else "nowhere"
    cli.out.line(f"{'Now it' if placed.get('node') else 'It'} would be placed {where}: {found['next_why']}")
    cli.out.line("")
    cli.out.rows(found["nodes"], PLACEMENT_COLUMNS, name="node_id", empty="No live nodes.")
    return 0 if found["next_node"] else ConflictError.exit_status


def resolve_only_on_flag(cli: Cli, nodes: Sequence[str]) -> tuple[str, ...]:
    """Resolve `--only-on` to node ids, and show them, because any node can choose any name."""
    if not nodes:
        return ()
    from formation.core.model.restriction import resolve_nodes

    names = node_names(cli)
    only_on = resolve_nodes(nodes, names.items())
    for node_id in only_on:
        if node_id not in names:
            cli.out.warn(f"{node_id} has not joined the cluster")
        elif node_id not in nodes:
            cli.out.remark(f"{names[node_id]} is node {node_id}")
    return only_on


def restrict_vms(cli: Cli, vms: Sequence[ShownVm], only_on: tuple[str, ...]) -> None:
    """Replace the restriction of these VMs. If it excludes the node of one of them, none is changed."""
    from formation.core.event import VmRestricted
    from formation.core.model.restriction import is_within, permits

    def risk_order(vm: ShownVm) -> int:
        if vm["placement"]:
            return 2 if permits(only_on, vm["placement"]["node_id"]) else 0
        # A standby replica may have volumes on an excluded node.
        return 1

    # The node rejects a VM that must move first, and gives the fix.
    for vm in sorted(vms, key=risk_order):
        cli.account.submit(VmRestricted(only_on=only_on), vm["vm_id"])
    secrets = {(vm["owner"], vm["spec"]["secrets"]) for vm in vms if vm["spec"].get("secrets")}
    for other in cli.client.fetch(LIST_VMS) if secrets and only_on else ():
        spec = other["spec"]
        if (other["owner"], spec.get("secrets")) in secrets and not is_within(spec.get("only_on", ()), only_on):
            cli.out.warn(f"{own_name(label_of(other))} has the same secrets and may run on other nodes; restrict it too")
