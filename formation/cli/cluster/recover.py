"""`formation cluster recover`: found or follow a successor of a cluster that has lost its quorum for good."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.cluster import RECOVER_CLUSTER, RecoveryPlan
from formation.cli.cluster.network import group
from formation.cli.framework.command import Yes, command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.successor import admission_text, changed_vm_text, lost_vm_text, node_names, wait_for_restart
from formation.core.errors import UsageError
from formation.core.units import format_count, parse_duration_s


@command(
    group,
    "recover",
    examples=(
        "formation cluster recover                    on each surviving machine, one after the other",
        "formation cluster recover --exclude node3    treat a reachable node as lost",
    ),
)
def recover_cluster(
    cli: Cli,
    yes: Yes = False,
    exclude: Annotated[
        list[str] | None, typer.Option("--exclude", metavar="NODE", help="Treat this node as lost. Can be repeated.")
    ] = None,
    follow: Annotated[
        str, typer.Option("--follow", metavar="NODE", help="Follow this node's successor, even if a quorum is reachable.")
    ] = "",
    timeout: Annotated[str, typer.Option("--timeout", metavar="DURATION", help="How long to wait for the restart.")] = "5m",
) -> int:
    """Recover from a permanent loss of quorum.

    The first machine founds a successor cluster from the newest state of all reachable nodes, and the others follow it.
    Accounts, names, VMs, secrets and disks are kept. The node restarts itself, and its VMs keep running.
    """
    timeout_s, request = parse_duration_s(timeout, what="--timeout"), {"exclude": exclude or [], "follow": follow}
    cli.out.hint("Looking for the other nodes…")
    plan = cli.client.post(RECOVER_CLUSTER, body=request)
    if cli.out.is_for_people or not (yes or plan["is_done"]):
        cli.out.record(plan, PLAN_FIELDS, name="network_id")
    if not plan["is_done"]:
        refusal = UsageError("the recovery was not confirmed; nothing was changed", hint="confirm it: --yes")
        if not yes and not is_confirmed(cli, _question(plan), refusal=refusal):
            return 1
        plan = cli.client.post(RECOVER_CLUSTER, body=request | {"confirm": plan["plan"]})
        wait_for_restart(cli.client, plan, timeout_s)
    if not cli.out.is_for_people and (yes or plan["action"] == "none"):
        cli.out.record(plan, PLAN_FIELDS, name="network_id")
    _print_next_steps(cli, plan)
    return 0


def _question(plan: RecoveryPlan) -> str:
    if plan["action"] == "found":
        return "\nContinue only if the lost voters cannot be brought back. Found a successor cluster?"
    return f"\nFollowing means trusting {node_names(plan['voters'])} with the cluster's state. Follow this successor?"


def _print_next_steps(cli: Cli, plan: RecoveryPlan) -> None:
    if plan["action"] != "none":
        cli.out.hint(f"\nThis node now runs in cluster {plan['network_id'][:16]}…, whose manifest is {plan['manifest']}")
        cli.out.hint(f"The old state is kept in {plan['old_state']}")
    if not plan["is_member"]:
        cli.out.warn(admission_text(plan))
    elif plan["action"] == "found":
        if others := [node for node in plan["members"] if node not in plan["voters"]]:
            cli.out.hint(f"Next, on {node_names(others)}: formation cluster recover")
        if plan["lost"]:
            cli.out.hint(f"To bring your apps back from {node_names(plan['lost'])}: formation vm recover --all")
        cli.out.hint("This node is the only voter. Add more: formation voter add NAME, or formation cluster invite --voter")


def _action(plan: RecoveryPlan) -> str:
    if plan["action"] == "found":
        return f"found a successor of cluster {plan['name']}"
    verb = "follow the" if plan["action"] == "follow" else "none: this node is already in the"
    return f"{verb} successor of cluster {plan['name']}\n{plan['network_id']}"


def _state(plan: RecoveryPlan) -> str:
    text = f"from height {plan['last_height']}"
    if plan["pending_count"]:
        text += f", and {format_count(plan['pending_count'], 'pending operation')}"
    if plan["dropped_height_count"] and plan["action"] == "follow":
        text += f"\nthis node has {format_count(plan['dropped_height_count'], 'later height')}, whose changes will be DROPPED"
    return text


def _kept(plan: RecoveryPlan) -> str:
    nouns = {"vms": "VM", "images": "image", "accounts": "account", "values": "value"}
    return ", ".join(format_count(plan["kept"][key], noun) for key, noun in nouns.items())


PLAN_FIELDS: tuple[Column[RecoveryPlan], ...] = (
    Column("Action", _action),
    Column("State", _state),
    Column("Kept", _kept),
    Column("Voters", lambda plan: node_names(plan["voters"])),
    Column("Members", lambda plan: node_names(plan["members"])),
    Column("Lost nodes", lambda plan: node_names(plan["lost"])),
    Column("Their VMs", lambda plan: "\n".join(map(lost_vm_text, plan["lost_vms"]))),
    Column("VMs here", lambda plan: "\n".join(map(changed_vm_text, plan["changed_vms"]))),
)
