"""Derives a successor cluster's initial state from the newest state of a cluster that has lost its quorum. Pure.

1. The final state is copied, and all blocks above it are applied as one more height: the certified ones first, then the rest.
   The rest count because a lost voter's ack may have completed their certificate, and because they would also take effect if
   the quorum returned. A forked lane counts only as far as it is certified.
2. That height lies HEIGHT_GAP above the last final one, so new fences are above those that the lost voters may have granted.
   Its time is the last final time. Leases therefore expire at the successor's first height, as after any outage.
3. The founder becomes the only voter, and admits the other survivors. Invitations and votes in progress are dropped.
4. Everything else is kept, including the placements on lost nodes: they are what keeps a VM from starting with empty disks.
5. An unplaced VM with data to lose gets `UNKNOWN_PLACEMENT`, because the founder may have missed its placement. A claim
   that is not final may have lost to that placement, so it counts only if its node went on to report on the VM. With failover,
   no placement counts before the VM is known to have disks: it may have moved since, or would now move without them.
6. A change in progress ends, and an update in progress loses the live app. The lost voters may have finished either, and a
   second run would start the app with empty volumes or old data.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from formation.core.codec import Hash, encode, sha256, verify_ed25519
from formation.core.errors import HostError
from formation.core.event import VmClaimed
from formation.core.event.state import Seat
from formation.core.failover import UNKNOWN_PLACEMENT
from formation.core.ids import NetworkId, NodeId, node_id_of
from formation.core.manifest import Manifest
from formation.core.spec.kept_data import is_disposable
from formation.state.checkpoint.tree import BUCKET_COUNT, Key, StateTree
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import Head, LaneId, ValidatedOp
from formation.state.machine.apply import State
from formation.state.machine.object_table import VM
from formation.state.machine.specs.vm_changes import read_spec, write_spec
from formation.state.machine.vms import PLACEMENT
from formation.state.replica.checkpoints import META_FORMAT
from formation.state.replica.order import Covered, cover
from formation.state.replica.replica import Replica

# Days of heights at the rate of a busy cluster.
HEIGHT_GAP = 1_000_000
_DROPPED_SECTIONS = frozenset({"admitted", "approval", "committee", "dismissed", "invitation"})
# (section, id prefix) of votes for a root cell and for an IPv4 range.
_DROPPED_VOTES = (("root", "voter/"), ("ipv4", "vote/"))


@dataclass(frozen=True, slots=True, kw_only=True)
class LastState:
    """An immutable copy of what one replica knows."""

    network_id: NetworkId
    seats: tuple[Seat, ...]
    buckets: Mapping[int, bytes]
    """The final state."""
    pending: tuple[tuple[Hash, tuple[ValidatedOp, ...]], ...]
    """The hash and operations of each block that is not final, in the order in which they are applied."""
    lanes: tuple[LaneId, ...]
    """All lanes that are not closed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InitialState:
    """A successor's first checkpoint."""

    last_height: int
    height: int
    root: Hash
    meta: bytes
    buckets: Mapping[int, bytes]
    pending_count: int
    """Operations that were not final, and took effect."""


def last_state(replica: Replica) -> LastState:
    """Copy a replica's state. The replica's checkpoints are not affected."""
    state, lanes = replica.state, replica.lanes
    replica.tree.update(state.take_dirty())
    unfinished = sorted({*lanes.table.uncovered, *lanes.table.uncertified})
    known = [lane for lane in map(lanes.get, unfinished) if lane is not None]
    heads: list[Head] = [lane.certified for lane in known]
    heads += [lane.head for lane in known if lane.evidence is None and state.may_write(lane.public_key)]
    pending: dict[Hash, tuple[ValidatedOp, ...]] = {}
    for head in heads:
        found = cover((head,), lane_of=lanes.get, is_closed=state.is_closed)
        for block in found.blocks if isinstance(found, Covered) else ():
            pending.setdefault(block.hash, replica.judged(block))
    return LastState(
        network_id=replica.network_id,
        seats=state.committee.seats,
        buckets=_buckets_of(replica.tree),
        pending=tuple(pending.items()),
        lanes=tuple(sorted({*state.lanes, *unfinished})),
    )


def initial_state(last: LastState, *, founder: Seat, survivors: Collection[NodeId]) -> InitialState:
    """Return the state in which `founder` is the only voter, and those `survivors` that were members are admitted."""
    tree = StateTree()
    for number, content in last.buckets.items():
        tree.load_bucket(number, content)
    state = State(CommitteeState(last.seats), genesis_hash=last.network_id, read_item=tree.get, verify=verify_ed25519)
    state.load_items((item.section, item.id, item.value) for item in tree.items())
    last_height = state.height
    pending_count = _apply_pending(state, last)
    _mark_unplaced(state)
    state.workflows.follow_recovery()
    tree.update(state.take_dirty())

    founder_id = node_id_of(founder.public_key)
    changed: dict[Key, bytes | None] = {
        (item.section, item.id): None for item in tree.items() if _is_dropped(item.section, item.id)
    }
    committee = CommitteeState((founder,))
    changed |= {(committee.name, identity): encode(committee.dump(identity)) for identity in committee.ids()}
    admitted = (node_id for node_id in survivors if node_id != founder_id and state.writers.may_hold(node_id))
    changed |= {("admitted", node_id): encode(founder_id) for node_id in admitted}
    tree.update(changed)
    return InitialState(
        last_height=last_height,
        height=state.height,
        root=tree.root(),
        meta=encode([META_FORMAT, state.height, 1, 0, [state.op_count, state.op_count], []]),
        buckets=_buckets_of(tree),
        pending_count=pending_count,
    )


def check_start(manifest: Manifest, replica: Replica) -> None:
    """Raise `HostError` if a node of a successor has just loaded a state from which it must not start."""
    before, height = manifest.predecessor, replica.state.height
    if before is None:
        return
    # A founder without its state would certify a second, empty history.
    is_missing = height < before.height and replica.voter is not None
    if is_missing or (height == before.height and replica.tree.root() != before.root):
        raise HostError(
            "this node founded the recovered cluster, but its state is missing or is not the one that the manifest names",
            hint="load an export with formation state import, or run formation cluster recover on another node",
        )


def _apply_pending(state: State, last: LastState) -> int:
    """Apply the pending blocks as the successor's first height, and close all lanes. Return how many operations took effect."""
    hash_ = sha256(encode([state.hash, [block_hash for block_hash, _ in last.pending]]))
    state.height += HEIGHT_GAP - 1
    state.begin_height(height=state.height + 1, hash_=hash_, time_ms=state.time_ms, view=0, epoch=0)
    verdicts: list[str] = []
    reported = {
        (op.node_id, op.object_id)
        for _, ops in last.pending
        for op in ops
        if not (op.account or isinstance(op.event, VmClaimed))
    }

    def is_doubtful_claim(op: ValidatedOp) -> bool:
        if not isinstance(op.event, VmClaimed) or (op.node_id, op.object_id) in reported:
            return False
        return (cell := state.objects.find(VM, op.object_id)) is None or cell.placed is None

    for block_hash, ops in last.pending:
        verdicts += state.apply_block(block_hash, [op for op in ops if not is_doubtful_claim(op)], index=len(verdicts))
    for lane in last.lanes:
        state.close_lane(lane)
    # Other nodes can only join from a checkpoint that the founder has signed, so one is due with the first operation.
    state.checkpoint_op_count, state.checkpoint_time_ms = state.op_count, 0
    return verdicts.count("")


def _mark_unplaced(state: State) -> None:
    for vm_id in sorted(state.objects.cells[VM]):
        cell = state.objects.find(VM, vm_id)
        if cell is None or cell.is_deleted or "" not in cell.fields:
            continue
        spec = read_spec(cell.fields[""])
        if spec.runs_in or spec.recovery is not None or is_disposable(spec) or (spec.failover_s and not spec.volumes):
            continue
        if cell.placed is not None:
            status, backups = cell.fields.get(cell.placed[0]), state.backups.get(vm_id)
            has_data = (status is not None and "has" in status.read()) or (backups is not None and backups.head is not None)
            if not spec.failover_s or has_data:
                continue
            state.claims.release(PLACEMENT, vm_id, cell.placed[0], now_ms=state.time_ms)
            cell.placed = None
        write_spec(cell.fields[""], spec, replace(spec, recovery=UNKNOWN_PLACEMENT), (0, state.hash))
        state.objects.touch(VM, vm_id, cell)
        state.membership.follow_change(vm_id, (0, state.hash))


def _is_dropped(section: str, identity: str) -> bool:
    return section in _DROPPED_SECTIONS or any(section == name and identity.startswith(start) for name, start in _DROPPED_VOTES)


def _buckets_of(tree: StateTree) -> dict[int, bytes]:
    return {number: content for number in range(BUCKET_COUNT) if (content := tree.bucket(number))}
