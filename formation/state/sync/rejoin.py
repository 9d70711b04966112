"""Catches up a node whose store has lost records, and decides when it may sign again. See docs/internals/protocol.md.

The node must reach the highest height that its damaged store knew to be final. In addition:

- A voter that the others can do without catches up with a quorum of them, and waits until a block of its new lane is final. It
  cannot have voted after that view, because the view's proposal did not exist before the loss.
- A voter that every quorum needs catches up with all members, which return the votes that they have from it. Nothing has been
  decided since the loss, and a vote that no member has can no longer count.
- An admitted node catches up with a quorum, in case it had become a voter.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from formation.core.errors import DecodeError, FormationError
from formation.core.ids import NodeId, public_key_of_node
from formation.p2p.peers.address_book import PeerBook
from formation.p2p.service import P2pService
from formation.state.log.ack import parse_ack
from formation.state.log.block import LaneId
from formation.state.replica.effects import RangeReceived
from formation.state.replica.replica import Replica
from formation.state.sync.catchup import progress_of
from formation.state.sync.service import Owner, Syncer

POLL_S = 0.5
REPORT_INTERVAL_S = 15.0
# For all that one peer has. What has arrived by then is kept for the next attempt.
FETCH_TIMEOUT_S = 600.0
# Peers asked that the state does not list as members, as it may be too old to know them.
OTHER_PEER_COUNT_MAX = 16
HINT_WAITING = "start the other machines; if they cannot help, stop this node and run: formation state repair --alone"

_logger = structlog.get_logger(__name__)


def met_peers(data_dir: Path, own_id: NodeId) -> tuple[NodeId, ...]:
    """Return the nodes in a stopped node's address book. Raises OSError."""
    book = PeerBook(own_id)
    with suppress(FileNotFoundError, DecodeError):
        book.read((data_dir / "peers.cbor").read_bytes(), now_ms=0)
    return book.candidates()


def awaited(replica: Replica, own_id: NodeId, heard: Set[NodeId]) -> str:
    """Return what an abstaining replica still waits for, after catching up with the peers in `heard`; "" if nothing."""
    assert replica.abstention is not None
    view, committee = replica.view, replica.state.committee.committee
    if replica.voter is not None and not committee.offline_count_max:
        known = {*view.member_ids(), *replica.abstention.peers} - heard - {own_id}
        has_left = replica.state.writers.has_written
        if silent := {each for each in known if view.may_write(each) or not has_left(public_key_of_node(each))}:
            return ", ".join(sorted(each if (node := view.node(each)) is None else node.name for each in silent))
    elif view.may_write(own_id):
        if len(heard & set(committee.node_ids)) < committee.quorum_size:
            return "a quorum of the other voters"
        if replica.state.committee.decision is not None:
            return "the end of the committee change"
        if replica.voter is not None and (replica.own_lane is None or not replica.final_seq(replica.own_lane)):
            return "a new decision of the other voters"
    if not heard or replica.state.height < replica.abstention.height:
        return f"a member that has height {replica.abstention.height}"
    return ""


async def rejoin(owner: Owner, syncer: Syncer, p2p: P2pService, *, write_block: Callable[[], None]) -> None:
    """Return once the owner's replica may end its abstention. `write_block` sees to it that its lane has a block."""
    heard: set[NodeId] = set()
    report_at_s = trio.current_time()
    while True:
        members = set(owner.replica.view.member_ids())
        peers = sorted(peer.node_id for peer in p2p.peers() if peer.connected)
        others = [peer for peer in peers if peer not in members][:OTHER_PEER_COUNT_MAX]
        for peer in (*(peer for peer in peers if peer in members), *others):
            with trio.move_on_after(FETCH_TIMEOUT_S), suppress(FormationError, trio.TooSlowError):
                if await syncer.recall(peer):
                    heard.add(peer)
            _take_salvaged(owner, p2p.node_id)
        # Decide only after a whole round: the first peer's state may be too old to show the present committee.
        replica = owner.replica
        if not awaited(replica, p2p.node_id, heard):
            return
        if replica.voter is not None and len(heard) >= replica.lanes.committee.quorum_size > 1:
            write_block()
        if trio.current_time() >= report_at_s:
            report_at_s = trio.current_time() + REPORT_INTERVAL_S
            _logger.warning("state.repair_waiting", waits_for=awaited(replica, p2p.node_id, heard), hint=HINT_WAITING)
        await trio.sleep(POLL_S)


def _take_salvaged(owner: Owner, own_id: NodeId) -> None:
    """Pass the blocks that followed the damage to the replica, as a peer would. The members may never have received them."""
    replica, before = owner.replica, None
    assert replica.abstention is not None

    def is_held(lane_id: bytes, seq: int) -> bool:
        lane = replica.lanes.get(LaneId(lane_id))
        return lane is not None and seq <= lane.head_seq

    while before != (before := progress_of(replica)):
        # The ack of a block that is lost for good would keep its lane from being closed.
        acks = tuple(raw for raw in replica.abstention.acks if all(is_held(h.lane, h.seq) for h in parse_ack(raw).ack.heads))
        owner.take(RangeReceived(own_id, replica.abstention.blocks, acks, ()))
