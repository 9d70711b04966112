"""Checks that the next committee would have a working quorum, before a voter proposes it.

A committee change cannot be undone without the new committee, so one that has no quorum stops the cluster for good. Each new
voter therefore reports how far it has caught up, and which voters it is connected to. A new voter can lie about that, but it
could also fail right after the change.

A relayed connection does not count towards a quorum: it is limited in time and volume, and fails together with its relay,
which is usually one of the voters. Before a working voter is removed, those that stay therefore report their connections too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
import trio

from formation import __version__
from formation.core.codec import decode, encode
from formation.core.errors import FormationError
from formation.core.event.state import Seat
from formation.core.ids import NodeId, node_id_of
from formation.core.manifest import VOTER_COUNT_MAX, unknown_address
from formation.core.quorum import quorum_size
from formation.core.units import format_count
from formation.node.features.cluster.addresses import dialable_addresses
from formation.node.queries.local import LocalNode

PROTOCOL = "/formation/readiness/1"
# A report with the largest committee takes 2 KiB.
REPORT_SIZE_MAX_BYTES = 4096
# A connected node responds from memory.
REPORT_TIMEOUT_S = 3.0
# A follower of a busy cluster is always a few heights behind. This much is caught up within a moment.
LAG_MS_MAX = 5_000

Voters = Annotated[tuple[Annotated[str, msgspec.Meta(max_length=128)], ...], msgspec.Meta(max_length=VOTER_COUNT_MAX)]


class Report(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's own account of its fitness to vote. The request is empty."""

    name: Annotated[str, msgspec.Meta(max_length=63)]
    epoch: int
    time_ms: int
    """Spine time of its last final height."""
    direct: Voters
    """The voters to which it has a direct connection."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a change of the committee should wait."""

    text: str
    hint: str


def serve_reports(local: LocalNode) -> None:
    """Answer the voters' requests for a report."""

    async def serve(_caller: NodeId, _request: bytes) -> bytes:
        state = local.state.replica.state
        committee, direct = state.committee.committee, direct_peers(local)
        report = Report(
            name=local.settings.name,
            epoch=committee.epoch,
            time_ms=state.time_ms,
            direct=tuple(voter for voter in committee.node_ids if voter in direct),
        )
        return encode(report)

    local.p2p.serve_requests(PROTOCOL, serve, request_size_max_bytes=1)


def direct_peers(local: LocalNode) -> set[NodeId]:
    """Return the peers that are connected without a relay."""
    return {peer.node_id for peer in local.p2p.peers() if peer.connected} - dict(local.p2p.reachability().relayed).keys()


async def fetch_report(local: LocalNode, node_id: NodeId) -> Report | None:
    """Ask a node for its report; None if it is offline, responds badly, or runs version 0.1.0."""
    if not any(peer.node_id == node_id and peer.connected for peer in local.p2p.peers()):
        # A node that runs connects to the voters by itself.
        return None
    try:
        with trio.fail_after(REPORT_TIMEOUT_S):
            response = await local.p2p.request(node_id, PROTOCOL, b"", response_size_max_bytes=REPORT_SIZE_MAX_BYTES)
        return decode(response, Report)
    except (FormationError, trio.TooSlowError):
        return None


async def fetch_reports(local: LocalNode, node_ids: Collection[str]) -> dict[str, Report | None]:
    """Ask each of these other nodes for its report."""
    reports: dict[str, Report | None] = {}

    async def fetch(node_id: NodeId) -> None:
        reports[node_id] = await fetch_report(local, node_id)

    async with trio.open_nursery() as nursery:
        for node_id in node_ids:
            nursery.start_soon(fetch, NodeId(node_id))
    return reports


def online_voters(local: LocalNode) -> set[str]:
    """Return the voters that are online and not banned."""
    return {v.node_id for v in local.state.status().voters if v.is_online and local.state.view.may_write(v.node_id)}


async def find_obstacle(local: LocalNode, seats: Sequence[Seat], *, may_be_older: bool = False) -> Obstacle | None:
    """Return why these seats should not become the committee now, if there is a reason.

    Args:
      may_be_older: accept a connected node without a report, which version 0.1.0 cannot give.
    """
    state = local.state.replica.state
    epoch, time_ms = state.committee.committee.epoch, state.time_ms
    seated: set[str] = {node_id_of(seat.public_key) for seat in seats}
    reports = await fetch_reports(local, seated - set(local.state.view.voter_ids()))
    connected = {peer.node_id for peer in local.p2p.peers() if peer.connected}
    for node_id in reports if may_be_older else ():
        if reports[node_id] is None and node_id in connected:
            reports[node_id] = Report(name="", epoch=epoch, time_ms=time_ms, direct=local.state.view.voter_ids())
    online = online_voters(local)
    obstacle = judge(seats, online=online, connected=connected, reports=reports, epoch=epoch, time_ms=time_ms)
    if obstacle is not None or online <= seated:
        return obstacle
    return await _find_relayed(local, seats, staying=online & seated, new=reports)


async def _find_relayed(
    local: LocalNode, seats: Sequence[Seat], *, staying: set[str], new: Mapping[str, Report | None]
) -> Obstacle | None:
    """Return an obstacle if too few voters could form a quorum without a relay, which may be the voter that leaves."""
    needed, reports = quorum_size(len(seats)), await fetch_reports(local, staying - {local.node_id})
    # A voter without a report may run 0.1.0, and must not block the change.
    direct: dict[str, Collection[str]] = {voter: staying if each is None else each.direct for voter, each in reports.items()}
    direct[local.node_id] = direct_peers(local)
    isolated = set()
    for voter in staying:
        new_count = sum(report is not None and voter in report.direct for report in new.values())
        if len(staying.intersection(direct[voter]) | {voter}) + new_count < needed:
            isolated.add(voter)
    if len(staying - isolated) + len(new) >= needed:
        return None
    names = ", ".join(sorted(seat.name for seat in seats if node_id_of(seat.public_key) in isolated))
    return Obstacle(
        f"after the change, these voters would have too few direct connections to form a quorum: {names}",
        "open the peer port of one of them (formation net check shows how), or first add a voter that they can reach",
    )


def judge(
    seats: Sequence[Seat],
    *,
    online: set[str],
    connected: Collection[str],
    reports: Mapping[str, Report | None],
    epoch: int,
    time_ms: int,
) -> Obstacle | None:
    """The pure part of `find_obstacle`.

    Args:
      online: the current voters that work.
      connected: the peers of this node.
      reports: one for each new voter.
      epoch, time_ms: of this node's last final height before it asked for the reports.
    """
    names: dict[str, str] = {node_id_of(seat.public_key): seat.name for seat in seats}
    needed = quorum_size(len(seats))
    staying = online & names.keys()
    for node_id, report in sorted(reports.items()):
        name = names[node_id]
        if report is None and node_id in connected:
            return Obstacle(f"{name} does not report its progress", f"upgrade {name} to version {__version__}")
        if report is None:
            return Obstacle(f"{name} is not connected to this node", f"start {name}; formation peer ping {node_id} tests it")
        if report.epoch < epoch or report.time_ms < time_ms - LAG_MS_MAX:
            return Obstacle(f"{name} has not caught up yet", f"formation state diff {name} shows its progress")
        # New voters do not connect to each other before the change, so only the others can be checked.
        reached, wanted = staying.intersection(report.direct), min(needed - 1, len(staying))
        if len(reached) < wanted:
            missing = ", ".join(sorted(names[voter] for voter in staying - reached))
            return Obstacle(
                f"{name} has direct connections to {format_count(len(reached), 'voter')}, and needs {wanted}; "
                f"it has none to {missing}",
                f"open the peer port of {name} or of those voters; formation net check on each shows how",
            )
    if len(staying) + len(reports) < needed:
        offline = ", ".join(sorted(name for node_id, name in names.items() if node_id not in staying | reports.keys()))
        return Obstacle(
            f"only {len(staying) + len(reports)} of the {len(seats)} voters after the change are online, "
            f"and {needed} would be needed",
            f"first restart or remove {offline}",
        )
    return None


def addresses_of(local: LocalNode, node_id: NodeId) -> tuple[str, ...]:
    """Return the addresses for a node's seat. Other voters also learn addresses from their peers."""
    return dialable_addresses(local, node_id) or (unknown_address(node_id),)
