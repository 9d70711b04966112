"""`formation voter`: change the consensus committee, and admit followers that may write."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer

from formation.api.cluster import (
    CHANGE_VOTERS,
    GET_VOTERS,
    ShownVoters,
    VoterProposal,
    VoterSeat,
)
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client import voters as committee
from formation.core.errors import EXIT_PENDING, UsageError
from formation.core.units import format_count, format_duration

group = root_group("voter")


Force = Annotated[bool, typer.Option("--force", help="Proceed even if the next committee may have no quorum.")]
Dismiss = Annotated[bool, typer.Option("--dismiss", help="Also end the old voter's membership, as for a dead machine.")]

SEAT_COLUMNS: tuple[Column[VoterSeat], ...] = (
    Column("VOTER", lambda seat: seat["name"]),
    Column("NODE", lambda seat: seat["node_id"], whole=True),
    Column(
        "ONLINE",
        lambda seat: "yes" if seat["online"] else "SILENT",
        style=lambda seat: "" if seat["online"] else "red",
        released="ANSWERS",
    ),
    Column(
        "LAST ACK", lambda seat: "none yet" if (age_s := seat["last_ack_age_s"]) is None else f"{format_duration(age_s)} ago"
    ),
    Column("ADDRESSES", lambda seat: ", ".join(seat["addresses"]), wide=True, whole=True),
)


@command(group, "list", examples=("formation voter list", "formation voter list -o json"), aliases=("ls", "show"))
def list_voters(cli: Cli) -> None:
    """List voters.

    Also shows the pending changes with their approvals, and the followers that may write.
    """
    _show(cli, cli.client.fetch(GET_VOTERS))


@command(
    group,
    "add",
    examples=(
        "formation voter add attic",
        "formation voter add e=12D3KooW…@/ip4/192.0.2.5/tcp/4700     choose the name and the addresses",
    ),
)
def add_voters(
    cli: Cli,
    seats: Annotated[
        list[str], typer.Argument(metavar="NODE...", help="Node name or id, or NAME=NODE_ID@MULTIADDR[,MULTIADDR].")
    ],
    force: Force = False,
) -> int:
    """Make a node a voter.

    The change is made once a quorum of voters has approved it; until then, the exit status is 8. The command counts for this
    voter, and for all voters that list your account in node.admins. Several nodes are added in one step.
    """
    return _finish(cli, *change_voters(cli, {"action": "propose", "add": seats, "remove": [], "force": force}))


@command(
    group,
    "remove",
    examples=("formation voter remove attic", "formation voter remove attic --dismiss     its machine is gone for good"),
    aliases=("rm",),
)
def remove_voters(
    cli: Cli,
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Voters to remove.")],
    force: Force = False,
    dismiss: Dismiss = False,
) -> int:
    """Take a voter's vote away.

    The node stays a member and keeps its VMs, unless you give --dismiss. Approval works as for formation voter add.
    """
    return _remove(cli, {"action": "propose", "add": [], "remove": names, "force": force}, dismiss=dismiss)


@command(group, "approve", examples=("formation voter approve attic", "formation voter approve d e f"))
def approve(
    cli: Cli,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Node name, id or id prefix.")],
    force: Force = False,
) -> int:
    """Approve a node's pending addition or removal.

    An approval lasts for a week. The exit status is 8 while other voters must still approve, or the new voter is not ready.
    """
    before = cli.client.fetch(GET_VOTERS)
    voters, is_done = change_voters(cli, {"action": "approve", "nodes": nodes, "force": force}, before=before)
    if is_done and any(proposal.get("is_dismissal") for proposal in before["proposals"]):
        _name_admitted(cli, voters, before=before)
    return _finish(cli, voters, is_done)


@command(
    group,
    "replace",
    examples=(
        "formation voter replace d e --dismiss",
        "formation voter replace d d=12D3KooW…@/ip4/198.51.100.7/tcp/4700     same node, new address",
    ),
)
def replace_voters(
    cli: Cli,
    pairs: Annotated[list[str], typer.Argument(metavar="OLD NEW...", help="Pairs of a voter and a node, as for voter add.")],
    force: Force = False,
    dismiss: Dismiss = False,
) -> int:
    """Replace voters in one step.

    Approval works as for formation voter add.
    """
    if len(pairs) % 2:
        raise UsageError("expected pairs of an old and a new voter", hint="formation voter replace OLD NEW")
    return _remove(cli, {"action": "propose", "add": pairs[1::2], "remove": pairs[::2], "force": force}, dismiss=dismiss)


@command(group, "withdraw", examples=("formation voter withdraw attic", "formation voter withdraw     all approvals"))
def withdraw(
    cli: Cli, nodes: Annotated[list[str] | None, typer.Argument(metavar="[NODE]...", help="Node name, id or id prefix.")] = None
) -> None:
    """Withdraw this voter's approvals.

    The command also counts for all voters that list your account in node.admins.
    """
    _show(cli, change_voters(cli, {"action": "withdraw"} | ({"nodes": nodes} if nodes else {}))[0])


@command(group, "admit", examples=("formation voter admit attic", "formation voter admit 12D3KooW…"))
def admit(cli: Cli, node: Annotated[str, typer.Argument(metavar="NODE", help="Node id, or the name of a known node.")]) -> None:
    """Give a follower write access.

    The node can then run VMs, build images and accept requests. One voter's approval is enough.
    """
    _show(cli, cli.client.post(CHANGE_VOTERS, body={"action": "admit", "node": node}))


@command(group, "dismiss", examples=("formation voter dismiss attic",))
def dismiss(cli: Cli, node: Annotated[str, typer.Argument(metavar="NODE", help="Node name, id or id prefix.")]) -> None:
    """Revoke a follower's write access.

    One voter's decision is enough.
    """
    voters = cli.client.post(CHANGE_VOTERS, body={"action": "dismiss", "node": node})
    _show(cli, voters)
    _name_admitted(cli, voters, before=voters)
    for seat in voters["seats"]:
        if seat["name"] == node or seat["node_id"].startswith(node):
            cli.out.warn(f"{seat['name']} still votes and writes. To end that: formation voter remove {seat['node_id']}")


def _remove(cli: Cli, request: dict[str, Any], *, dismiss: bool) -> int:
    before = cli.client.fetch(GET_VOTERS)
    voters, is_done = change_voters(cli, request | ({"dismiss": True} if dismiss else {}), before=before)
    former = {seat["node_id"] for seat in before["seats"]} - {seat["node_id"] for seat in voters["seats"]}
    for node in voters["admitted"] if is_done else ():
        if node["node_id"] in former and dismiss:
            # The other operators did not ask for the dismissal.
            voters = cli.client.post(CHANGE_VOTERS, body={"action": "dismiss", "node": node["node_id"]})
        elif node["node_id"] in former or (dismiss and {node["name"], node["node_id"]} & set(request["remove"])):
            cli.out.hint(
                f"{node['name']} is still a member. To end that, on {node['by']}: formation voter dismiss {node['node_id']}"
            )
    if dismiss:
        _name_admitted(cli, voters, before=before)
    return _finish(cli, voters, is_done)


def _name_admitted(cli: Cli, voters: ShownVoters, *, before: ShownVoters) -> None:
    """Say what became of the nodes that former members admitted. The thief of a voter's key may have admitted some."""
    seated = {seat["node_id"] for seat in voters["seats"]}
    members = seated | {node["node_id"] for node in voters["admitted"]}
    former = {seat["node_id"] for seat in before["seats"]} - seated
    for node in before["admitted"]:
        if node.get("by_id") in former and node["node_id"] not in members | former:
            cli.out.warn(
                f"{node['name']} was admitted by {node['by']}, and is dismissed with it. "
                f"If you trust it: formation voter admit {node['node_id']}"
            )
    for node in voters["admitted"]:
        if "by_id" in node and node["by_id"] not in members and node["node_id"] not in seated:
            cli.out.warn(
                f"{node['name']} was admitted by {node['by']}, and is still a member. "
                f"Unless you trust it: formation voter dismiss {node['node_id']}"
            )


def _finish(cli: Cli, voters: ShownVoters, is_done: bool) -> int:
    _show(cli, voters)
    return 0 if is_done else EXIT_PENDING


def change_voters(cli: Cli, request: dict[str, Any], *, before: ShownVoters | None = None) -> tuple[ShownVoters, bool]:
    """Send a request, and print what it approves. Return the voters, and whether it is done."""
    return committee.change_voters(cli.account, request, on_remark=cli.out.remark, before=before)


def _show(cli: Cli, voters: ShownVoters) -> None:
    out = cli.out
    if not out.is_for_people:
        if out.quiet or out.format.value == "name":
            out.rows(voters["seats"], SEAT_COLUMNS, name="node_id")
        else:
            out.record(voters, (), name="epoch")
        return
    out.rows(voters["seats"], SEAT_COLUMNS, name="node_id")
    seats = format_count(len(voters["seats"]), "voter")
    out.line(f"\nEpoch {voters['epoch']}: {seats}, {voters['quorum_size']} needed for a quorum.")
    if decided := voters["decided"]:
        out.line(f"Decided at height {decided['height']}, in progress: {decided['command']}")
    for proposal in voters["proposals"]:
        show_proposal(cli, proposal)
    seated = {seat["node_id"] for seat in voters["seats"]}
    if followers := [node for node in voters["admitted"] if node["node_id"] not in seated]:
        names = ", ".join(f"{node['name']} (by {node['by']})" for node in followers)
        out.line(f"Followers with write access: {names}")
    if len(voters["seats"]) == 2:
        out.warn("two voters survive no loss: writes need both. Add a third, or a witness: formation cluster invite --voter")


def show_proposal(cli: Cli, proposal: VoterProposal) -> None:
    """Print a pending change, who has approved it, and what it waits for."""
    agreed, needed, by = proposal["agreed_count"], proposal["needed_count"], ", ".join(proposal["by"])
    if "change_id" in proposal:
        left_s = None if proposal["expires_ms"] is None else max(0.0, proposal["expires_ms"] / 1000 - time.time())
        expiry = "" if left_s is None else f", for another {format_duration(left_s)}"
        cli.out.line(f"Pending: {committee.change_text(proposal)}\n  approved by {by} ({agreed} of {needed} needed){expiry}")
    else:
        cli.out.line(f"Proposed by {by} ({agreed} of {needed} needed): {proposal['command']}")
    if waiting := proposal.get("waiting"):
        cli.out.line(f"  waiting: {waiting['text']}")
        cli.out.hint(f"Hint: {waiting['hint']}")
    if agreed < needed:
        what = "this" if "change_id" in proposal else "the same command"
        cli.out.hint(f"Run {what} on {needed - agreed} more of {', '.join(proposal['missing'])}:\n  {proposal['command']}")
