"""Builds the `StateStatus` of a node."""

from __future__ import annotations

from collections.abc import Callable

from formation.core.clock import NS_PER_S
from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId, node_id_of
from formation.state.replica.replica import Replica
from formation.state.status import StateStatus, VoterStatus


def status_of(
    replica: Replica,
    key: KeyPair,
    *,
    linked: set[NodeId],
    now_ns: int,
    behind_ms: int,
    is_level: bool,
    position: int,
    dropped_frame_count: int,
    is_disk_full: bool,
    is_peer_blocked: Callable[[str], bool],
) -> StateStatus:
    """Combine the replica's counters with the service's; `linked` holds the peers that are online."""
    committee = replica.state.committee
    voters = []
    for index, seat in enumerate(committee.seats):
        node_id = node_id_of(seat.public_key)
        at_ns = replica.lanes.acks.last_ack_ns.get(index)
        is_online = node_id == key.node_id or node_id in linked
        age_s = None if at_ns is None else max(0.0, (now_ns - at_ns) / NS_PER_S)
        voters.append(VoterStatus(name=seat.name, node_id=node_id, is_online=is_online, last_ack_age_s=age_s))
    observed, certified = replica.counts
    head = replica.checkpoint_head
    silent = replica.spine.missing_voters() if replica.spine.is_waiting else ()
    able_count = sum(voter.is_online and not is_peer_blocked(voter.node_id) for voter in voters)
    return StateStatus(
        voters=tuple(voters),
        quorum_size=committee.committee.quorum_size,
        has_quorum=not is_disk_full and able_count >= committee.committee.quorum_size,
        is_voter=replica.voter is not None,
        is_indispensable=committee.is_indispensable(key.public_key),
        may_write=replica.state.may_write(key.public_key),
        lane_count=len(replica.lanes),
        observed_count=observed,
        certified_count=certified,
        final_count=replica.state.op_count,
        uncertified_count=replica.lanes.table.uncertified_count(),
        uncovered_count=replica.lanes.table.tail_count,
        evidence_count=len(replica.lanes.forks.evidence_raw),
        # A sole voter has everything that was ever certified, and may have no peer to compare with.
        is_level=is_level or (replica.voter is not None and len(voters) == 1),
        position=position,
        epoch=committee.committee.epoch,
        height=replica.state.height,
        spine_view=replica.spine.view,
        spine_time_ms=replica.state.time_ms,
        is_time_doubtful=replica.state.backups.doubts(replica.state.time_ms),
        silent_voters=tuple(committee.committee.node_ids[voter] for voter in silent),
        checkpoint_height=0 if head is None else head.height,
        dropped_frame_count=dropped_frame_count,
        clock_ahead_ms=max(behind_ms, replica.lanes.gate.clock_ahead_ms(now_ns)),
        is_disk_full=is_disk_full,
    )
