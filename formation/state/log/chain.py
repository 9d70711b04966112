"""One replica's state of one lane.

`certified` is the last block that a quorum acknowledged, and `final` the last that the spine covered. The `tail` holds the
certified blocks between the two. The `chain` holds accepted blocks above `certified`. Blocks join only at the chain's head;
`waiting` holds those that arrived out of order, or whose time or dependencies are not yet satisfied.

A signed block that contradicts our chain is *evidence* of a fork. We then stop acknowledging the lane, and it grows only by
blocks that a quorum acknowledged. If the quorum chose the other branch, `adopt_nowait` replaces ours. Certified blocks never
change, because two certificates for one seq would need a correct voter to acknowledge both (docs/internals/protocol.md).
"""

from __future__ import annotations

from collections.abc import Mapping

from formation.core.codec import Hash
from formation.core.event import Topic
from formation.core.ids import NodeId, node_id_of
from formation.state.log.ack import Tally
from formation.state.log.block import NO_HASH, Entry, Evidence, Head, LaneId, lane_key

# The window: how much memory one lane's uncertified blocks may take on each voter.
WINDOW_COUNT_MAX = 64
WINDOW_SIZE_MAX_BYTES = 4 * 1024 * 1024
# During catch-up the newest acks refer to blocks that we lack, up to a second ahead at 1,000 blocks/s. A chain may grow to this
# size where a quorum has already acknowledged it.
CATCH_UP_COUNT_MAX = 1024
CATCH_UP_SIZE_MAX_BYTES = 8 * WINDOW_SIZE_MAX_BYTES
# Blocks of other branches, kept until we know which one the quorum chose: one window for each of two forks.
SIDE_COUNT_MAX = 2 * WINDOW_COUNT_MAX
# An author that is this many blocks ahead of the final order is not waiting for each to be final.
STREAM_BLOCK_COUNT_MIN = 4


class Lane:
    """State of one lane. Memory is bounded by the window, not by the lane's history."""

    def __init__(self, lane: LaneId, *, voter_count: int, quorum_size: int) -> None:
        self.id = lane
        self.public_key = lane_key(lane)
        self.node_id: NodeId = node_id_of(self.public_key)
        self.certified_seq = 0
        self.certified_hash: Hash = NO_HASH
        self.certified_hlc = 0
        self.head_seq = 0
        self.head_hash: Hash = NO_HASH
        self.head_hlc = 0
        self.final_seq = 0
        self.final_hash: Hash = NO_HASH
        self.tail: dict[int, Entry] = {}
        self.chain: dict[int, Entry] = {}
        self.chain_size_bytes = 0
        self.waiting: dict[int, Entry] = {}
        self.side: dict[Hash, Entry] = {}
        self.tally = Tally(voter_count=voter_count, quorum_size=quorum_size)
        self.acked_seq = 0
        """Highest seq that this node has acknowledged, or will once the pending commit finishes."""
        self.closing_seq: int | None = None
        """The seq at which we voted to close the lane. We acknowledge nothing above it."""
        self.evidence: Evidence | None = None
        self.is_doubtful = False
        """An inconsistency was seen, so the branch above the certified block must be fetched from peers."""

    @property
    def is_full(self) -> bool:
        """Whether the window is full."""
        return len(self.chain) >= WINDOW_COUNT_MAX or self.chain_size_bytes >= WINDOW_SIZE_MAX_BYTES

    @property
    def is_streaming(self) -> bool:
        """Whether the author writes a stream of values, so that another block will probably follow at once."""
        return self.head_seq - self.final_seq >= STREAM_BLOCK_COUNT_MIN and self.newest.block.kind == Topic.VALUE

    @property
    def newest(self) -> Entry:
        """The block at the head, which must not be final."""
        return self.chain.get(self.head_seq) or self.tail[self.head_seq]

    @property
    def head(self) -> Head:
        """The newest block on our chain."""
        return Head(self.id, self.head_seq, self.head_hash)

    @property
    def certified(self) -> Head:
        """The newest certified block."""
        return Head(self.id, self.certified_seq, self.certified_hash)

    def append(self, entry: Entry) -> None:
        """Append the next block, and count the acks that arrived before it."""
        block = entry.block
        assert block.seq == self.head_seq + 1
        assert block.prev == self.head_hash
        self.chain[block.seq] = entry
        self.chain_size_bytes += len(entry.raw)
        self.head_seq, self.head_hash, self.head_hlc = block.seq, entry.hash, block.hlc
        for voter, raw in self.tally.voters_of(block.seq, entry.hash):
            self.tally.confirm(voter, block.seq, raw)

    def follows_ack(self, voter: int) -> bool:
        """Whether our chain contains the voter's last acknowledged block. The voter must never acknowledge another branch."""
        head = self.tally.heads[voter]
        if head is None or head.seq <= self.certified_seq:
            return True
        entry = self.chain.get(head.seq)
        return entry is not None and entry.hash == head.hash

    def may_grow(self, entry: Entry) -> bool:
        """Whether the block fits in the window, or a quorum has already acknowledged that far."""
        if not self.is_full:
            return True
        within = len(self.chain) < CATCH_UP_COUNT_MAX and self.chain_size_bytes < CATCH_UP_SIZE_MAX_BYTES
        return within and self.tally.is_claimed(entry.block.seq)

    def put_old_ack(self, voter: int, head: Head, raw: bytes) -> None:
        """Count an older ack if it refers to our chain. Such acks certify history during catch-up.

        In a forked lane the ack may be for the other branch, from a voter that acknowledged both. It is then kept while one
        sync response is processed.
        """
        if self.evidence is not None and head.seq > self.certified_seq:
            self.tally.extra[voter, head.hash] = raw
        entry = self.chain.get(head.seq)
        if entry is not None and entry.hash == head.hash:
            self.tally.confirm(voter, head.seq, raw)

    def put_ack(self, voter: int, head: Head, raw: bytes) -> bool:
        """Store a voter's newer ack. Return False if it contradicts our chain; an ack beyond our head returns True."""
        self.tally.put(voter, head, raw)
        if head.seq <= self.certified_seq:
            # At or below the certified block, a correct voter can only mean our block.
            self.tally.confirm(voter, head.seq)
            return True
        if head.seq > self.head_seq:
            return True
        if self.chain[head.seq].hash != head.hash:
            return False
        self.tally.confirm(voter, head.seq)
        return True

    def confirm_behind(self) -> None:
        """Count acks of waiting descendants of our head as acks of the head.

        Otherwise two lanes whose waiting blocks depend on each other's heads would deadlock: the newest acks of each lane refer
        to blocks that join only once the other head is certified.
        """
        for voter, acked in enumerate(self.tally.heads):
            if acked is None or acked.seq <= self.head_seq or self.tally.is_confirmed(voter, self.head_seq):
                continue
            seq, hash_ = acked.seq, acked.hash
            while seq > self.head_seq and (entry := self.waiting.get(seq)) is not None and entry.hash == hash_:
                seq, hash_ = seq - 1, entry.block.prev
            if seq == self.head_seq and hash_ == self.head_hash:
                self.tally.confirm(voter, seq)

    def certify_nowait(self) -> tuple[Entry, ...]:
        """Move the blocks that a quorum acknowledged from the chain to the tail, and return them in order."""
        return self.certify_up_to(self.tally.certified_seq())

    def certify_up_to(self, last_seq: int) -> tuple[Entry, ...]:
        """Move blocks up to `last_seq` to the tail, because a quorum acknowledged them or a final cut covers them."""
        done = []
        for seq in range(self.certified_seq + 1, last_seq + 1):
            entry = self.chain.pop(seq)
            self.chain_size_bytes -= len(entry.raw)
            self.tail[seq] = entry
            self.certified_seq, self.certified_hash, self.certified_hlc = seq, entry.hash, entry.block.hlc
            done.append(entry)
        if done and self.side:
            self.side = {h: e for h, e in self.side.items() if e.block.seq > self.certified_seq}
        return tuple(done)

    def find(self, seq: int, hash_: bytes) -> Entry | None:
        """Find a non-final block by seq and hash, on any branch."""
        for entry in (self.tail.get(seq), self.chain.get(seq), self.waiting.get(seq)):
            if entry is not None and entry.hash == hash_:
                return entry
        return self.side.get(Hash(hash_))

    def certified_hash_at(self, seq: int) -> bytes | None:
        """Return the hash of the certified block at `seq`; None if it is uncertified or no longer kept."""
        if seq == self.final_seq:
            return self.final_hash
        entry = self.tail.get(seq)
        return None if entry is None else entry.hash

    def accepted_hash_at(self, seq: int) -> bytes | None:
        """Return the hash of our block at `seq`, certified or not; None if it is above the head or no longer kept."""
        entry = self.chain.get(seq)
        return entry.hash if entry is not None else self.certified_hash_at(seq)

    def take_branch(self, branch: tuple[Entry, ...]) -> tuple[tuple[Entry, ...], tuple[Entry, ...]]:
        """Make the chain start with `branch`, which follows the certified block, as the final order requires.

        Returns:
          (blocks removed from the chain, blocks added).
        """
        kept = 0
        while kept < len(branch) and (own := self.chain.get(branch[kept].block.seq)) is not None:
            if own.hash != branch[kept].hash:
                break
            kept += 1
        if kept == len(branch):
            return (), ()
        return self._replace_from(branch[kept].block.seq), self._join(branch[kept:])

    def make_final(self, seq: int) -> tuple[Entry, ...]:
        """Remove and return the tail up to `seq`, which is now final."""
        done = tuple(self.tail.pop(s) for s in range(self.final_seq + 1, seq + 1))
        if done:
            self.final_seq, self.final_hash = seq, done[-1].hash
        return done

    def cut_chain(self, seq: int) -> None:
        """Drop the chain from `seq` on, to make way for another branch."""
        assert seq > self.certified_seq
        self._replace_from(seq)

    def recover_final(self, seq: int, hash_: bytes, hlc: int) -> None:
        """Start the lane at this block. A snapshot covers it and everything below."""
        self.final_seq = self.certified_seq = self.head_seq = self.acked_seq = seq
        self.final_hash = self.certified_hash = self.head_hash = Hash(hash_)
        self.certified_hlc = self.head_hlc = hlc

    def change_committee(self, *, voter_count: int, quorum_size: int) -> None:
        """Start a new epoch: discard the old acks and keep what is certified."""
        self.tally = Tally(voter_count=voter_count, quorum_size=quorum_size)
        self.acked_seq = self.certified_seq

    def put_side(self, entry: Entry) -> None:
        """Store a block of another branch. Clears the store when full; the next pull fetches the quorum's whole branch."""
        if len(self.side) >= SIDE_COUNT_MAX:
            self.side.clear()
        self.side[entry.hash] = entry

    def is_vouched(self, entry: Entry) -> bool:
        """Whether a quorum acknowledged this block, directly or through its waiting descendants."""
        voters: set[int] = set()
        at: Entry | None = entry
        while at is not None:
            voters.update(voter for voter, _ in self.tally.voters_of(at.block.seq, at.hash))
            if self.tally.has_quorum(len(voters)):
                return True
            behind = self.waiting.get(at.block.seq + 1)
            at = behind if behind is not None and behind.block.prev == at.hash else None
        return False

    def adopt_nowait(self) -> tuple[tuple[Entry, ...], tuple[Entry, ...]]:
        """Switch to the branch that a quorum acknowledged, if it is not ours.

        Returns:
          (blocks removed from the chain, blocks added, in order); both empty if nothing changed.
        """
        branch, voters = self._quorum_branch()
        kept = 0
        while kept < len(branch) and self.chain.get(branch[kept].block.seq) is branch[kept]:
            kept += 1
        if kept == len(branch):
            self._confirm_branch(branch, voters)
            return (), ()
        gone = self._replace_from(branch[kept].block.seq)
        joined = self._join(branch[kept:])
        self._confirm_branch(branch, voters)
        return gone, joined

    def _replace_from(self, first_seq: int) -> tuple[Entry, ...]:
        gone = tuple(self.chain.pop(seq) for seq in range(first_seq, self.head_seq + 1))
        self.chain_size_bytes -= sum(len(e.raw) for e in gone)
        below = self.chain.get(first_seq - 1)
        if below is not None:
            self.head_seq, self.head_hash, self.head_hlc = first_seq - 1, below.hash, below.block.hlc
        else:
            self.head_seq, self.head_hash, self.head_hlc = self.certified_seq, self.certified_hash, self.certified_hlc
        self.tally.reset_confirmed(self.head_seq)
        return gone

    def _join(self, branch: tuple[Entry, ...]) -> tuple[Entry, ...]:
        for entry in branch:
            self.append(entry)
            self.side.pop(entry.hash, None)
            waiting = self.waiting.get(entry.block.seq)
            if waiting is not None and waiting.hash == entry.hash:
                del self.waiting[entry.block.seq]
        self.is_doubtful = False
        return branch

    def _confirm_branch(self, branch: tuple[Entry, ...], voters: Mapping[int, bytes]) -> None:
        """Confirm voters whose acks are for the branch's last block or a descendant, which need not be on our chain."""
        for voter, raw in voters.items():
            self.tally.confirm(voter, branch[-1].block.seq, raw)

    def _quorum_branch(self) -> tuple[tuple[Entry, ...], Mapping[int, bytes]]:
        """Return the longest quorum-acknowledged branch above the certified block, and that quorum's acks."""
        known = {e.hash: e for e in (*self.chain.values(), *self.waiting.values())} | self.side
        best: tuple[tuple[Entry, ...], Mapping[int, bytes]] = ((), {})
        backers: dict[Hash, dict[int, bytes]] = {}
        """Block → voters that acknowledged it or a descendant on any branch."""
        tips = {head.hash for head in self.tally.heads if head is not None} | {hash_ for _, hash_ in self.tally.extra}
        for tip in sorted(tips):
            path = self._path(known, tip)
            voters = dict(self.tally.voters_of(path[-1].block.seq, path[-1].hash)) if path else {}
            for index, entry in enumerate(path):
                behind = backers.setdefault(entry.hash, {})
                behind.update(voters)
                if index >= len(best[0]) and self.tally.has_quorum(len(behind)):
                    best = path[: index + 1], behind
        return best

    def _path(self, known: dict[Hash, Entry], tip: bytes) -> tuple[Entry, ...]:
        """Return the blocks after the certified one up to `tip`; empty if one is missing."""
        path: list[Entry] = []
        at = known.get(Hash(tip))
        while at is not None:
            path.append(at)
            if at.block.prev == self.certified_hash and at.block.seq == self.certified_seq + 1:
                return tuple(reversed(path))
            below = known.get(Hash(at.block.prev))
            at = below if below is not None and below.block.seq == at.block.seq - 1 else None
        return ()
