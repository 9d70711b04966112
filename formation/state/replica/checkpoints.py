"""A replica's checkpoints: capturing them, loading them, and exchanging them as snapshots. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError
from formation.releases import Capability
from formation.state.checkpoint.schedule import is_checkpoint_due, is_idle_checkpoint_due
from formation.state.checkpoint.tree import SnapshotHead, StateTree
from formation.state.consensus.finality_proof import parse_final_chain
from formation.state.consensus.messages import (
    CheckpointRef,
)
from formation.state.machine.apply import State
from formation.state.replica.applier import FinalHeight
from formation.state.replica.effects import (
    Diverged,
    WakeAt,
)
from formation.state.replica.journal import Capture, Journal, JournalKind, stagger_ns
from formation.state.replica.lanes import Lanes
from formation.state.replica.levels import Levels, encode_risen
from formation.state.replica.snapshot_join import Snapshot
from formation.state.replica.sync_wire import SnapshotOffer
from formation.state.store.interface import Record

# Changed objects are encoded into the tree in batches of about 10 ms, to avoid a half-second pause at the checkpoint. A batch
# skips the objects written since the previous one, which are likely to change again.
FLUSH_CELL_COUNT = 2_048
META_FORMAT = 1


@dataclass(eq=False)
class Checkpoints:
    """Captures and loads checkpoints. `base_records` returns the records with which a new journal must begin."""

    state: State
    tree: StateTree
    lanes: Lanes
    journal: Journal
    levels: Levels
    links: list[bytes]
    base_records: Callable[[], list[Record]]

    def __post_init__(self) -> None:
        self.head: SnapshotHead | None = None
        """The head of the stored checkpoint."""
        self.proof = b""

    def flush_cold_cells(self) -> None:
        """Encode changed objects ahead of the next checkpoint once there are more than FLUSH_CELL_COUNT."""
        if self.state.objects.warm_count > FLUSH_CELL_COUNT:
            self.tree.update(self.state.objects.take_cold())
            self.tree.settle()

    def load(self, meta: bytes, buckets: Iterable[tuple[int, bytes]]) -> int:
        """Load a stored checkpoint into the empty state; return the number of its base records."""
        values = decode(meta, tuple[int, int, int, int, list[int], list[bytes]], what="checkpoint")
        if values[0] != META_FORMAT:
            raise DecodeError(f"checkpoint: unsupported format {values[0]}; this version reads format {META_FORMAT}")
        _, height, self.journal.next_position, base_count, self.levels.counts, self.links[:] = values
        for number, content in buckets:
            self.tree.load_bucket(number, content)
        state = self.state
        state.load_items((item.section, item.id, item.value) for item in self.tree.items())
        if state.height != height:
            raise DecodeError(f"checkpoint: its metadata is for height {height}, but its state is at height {state.height}")
        self.head = self.tree.head(height)
        return base_count

    def capture_if_due(self, *, is_handover: bool) -> None:
        """Capture a checkpoint if one is due by operation count or time, was requested, or starts an epoch for
        joining nodes.
        """
        state = self.state
        is_due = is_handover or state.is_checkpoint_wanted
        if not is_due and is_idle_checkpoint_due(state.height, spine_ms=state.time_ms, checkpoint_ms=state.checkpoint_time_ms):
            is_due = state.features.has(Capability.IDLE_CHECKPOINTS.since)
        if not is_due and not is_checkpoint_due(
            state.op_count - state.checkpoint_op_count, spine_ms=state.time_ms, checkpoint_ms=state.checkpoint_time_ms
        ):
            return
        state.note_checkpoint()
        self.tree.update(state.take_dirty())
        state.objects.cool()
        root = self.tree.root()
        buckets = self.tree.take_dirty()
        base = self.base_records()
        position = self.journal.next_position
        meta = encode([META_FORMAT, state.height, position, len(base), list(self.levels.counts), self.links])
        records = [*base, *self.journal.kept_records()]
        self.journal.begin_capture(Capture(state.height, root, meta, buckets, self.tree.head(state.height), records))

    def on_agreed(self, ref: CheckpointRef, final: FinalHeight | None, now_ns: int) -> None:
        """Schedule storing the checkpoint whose root became final, or emit `Diverged` if the local root differs."""
        capture = self.journal.capture
        if self.journal.roots.get(ref.height, ref.root) != ref.root:
            self.lanes.out.append(Diverged(ref.height))
        elif capture is not None and capture.height == ref.height:
            capture.store_at_ns = now_ns + stagger_ns(self.lanes.voter)
            self.lanes.out.append(WakeAt(capture.store_at_ns))
            if final is not None:
                capture.proof = encode(final.proof)
                self.journal.record(Record(JournalKind.PROOF, capture.proof))

    def recover_proof(self, raw: bytes) -> None:
        """Replay a checkpoint's finality proof from the journal."""
        ref = parse_final_chain(raw).first.proposal.checkpoint
        if self.head is not None and ref is not None and ref.height == self.head.height:
            self.proof = raw
        elif (capture := self.journal.capture) is not None and ref is not None and ref.height == capture.height:
            capture.store_at_ns, capture.proof = 0, raw

    def snapshot_offer(self) -> SnapshotOffer:
        """Return the stored, agreed checkpoint to offer to a joining node; empty if there is none."""
        if not self.proof or self.head is None:
            return SnapshotOffer((), b"", b"")
        links = tuple(self.links[: parse_final_chain(self.proof).epoch])
        return SnapshotOffer(links, self.proof, encode(self.head))

    def install_plan(self, snapshot: Snapshot) -> tuple[bytes, list[Record]]:
        """Return the (meta, records) to store with a snapshot's buckets, so that the restarted replica keeps its promises."""
        # The records include blocks, because this node's acks promise that they are on its disk. They also include final
        # proposals above the snapshot; otherwise the spine would restart below views whose votes it has forgotten.
        records = self.base_records()
        records.append(Record(JournalKind.PROOF, snapshot.offer.proof))
        # Skip one position, so that feed readers see a gap.
        meta = [
            META_FORMAT,
            snapshot.ref.height,
            self.journal.next_position + 1,
            len(records),
            list(self.levels.counts),
            list(snapshot.offer.links),
        ]
        return encode(meta), records


def lane_records(lanes: Lanes) -> list[Record]:
    """Return journal records for the blocks that are not final, this node's acks, and the evidence of forks."""
    records: list[Record] = []
    for lane_id_ in {**lanes.table.uncovered, **lanes.table.uncertified}:
        lane = lanes.get(lane_id_)
        if lane is None:
            continue
        for seq, entry in (*sorted(lane.tail.items()), *sorted(lane.chain.items())):
            records.append(Record(JournalKind.BLOCK, entry.raw, lane_id_, seq))
        if lane.certified_seq > lane.final_seq:
            records.append(Record(JournalKind.RISEN, encode_risen(lane_id_, lane.certified_seq)))
    records.extend(Record(JournalKind.ACK, raw) for raw in lanes.acks.own_newest_acks())
    records.extend(Record(JournalKind.EVIDENCE, raw) for raw in lanes.forks.convictions())
    return records
