"""Derives the total order of blocks from a final proposal's cut.

Lanes are taken in ascending order, and each newly covered block follows its uncovered dependencies. Blocks are found by
following hashes back from the cut, which covers only certified blocks. The order therefore does not depend on which acks this
replica has seen.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from formation.state.log.block import Entry, Head, LaneId
from formation.state.log.chain import Lane
from formation.state.replica.sync_wire import Range


@dataclass(frozen=True, slots=True)
class Covered:
    """The blocks that a height newly covers."""

    blocks: tuple[Entry, ...]
    """The blocks are listed in their final order."""
    branches: tuple[tuple[LaneId, tuple[Entry, ...]], ...]
    """The newly covered blocks of each lane, ascending."""


@dataclass(frozen=True, slots=True)
class Missing:
    """Blocks that must be pulled before the height can be applied."""

    ranges: tuple[Range, ...]
    hashes: tuple[bytes, ...]
    """Hashes of the missing blocks. Bytes that match one can be trusted."""


def cover(
    cut: Sequence[Head], *, lane_of: Callable[[LaneId], Lane | None], is_closed: Callable[[LaneId], bool]
) -> Covered | Missing:
    """Return the blocks that a cut newly covers, or those that are missing."""
    paths: dict[LaneId, dict[int, Entry]] = {}
    missing: dict[LaneId, Range] = {}
    hashes: list[bytes] = []
    todo = [head for head in reversed(cut) if head.seq > 0]
    while todo:
        head = todo.pop()
        lane_id = LaneId(head.lane)
        if is_closed(lane_id):
            continue
        lane = lane_of(lane_id)
        final_seq = 0 if lane is None else lane.final_seq
        path = paths.setdefault(lane_id, {})
        seq, hash_ = head.seq, head.hash
        while seq > final_seq and seq not in path:
            entry = None if lane is None else lane.find(seq, hash_)
            if entry is None:
                known = missing.get(lane_id)
                if known is None or known.last_seq < seq:
                    missing[lane_id] = Range(head.lane, _first_missing(lane, seq), seq, 0, False)
                hashes.append(hash_)
                break
            path[seq] = entry
            todo.extend(entry.block.deps)
            seq, hash_ = seq - 1, entry.block.prev
    if missing:
        return Missing(tuple(missing[lane] for lane in sorted(missing)), tuple(hashes))
    return Covered(
        _in_order(cut, paths), tuple((lane, tuple(path[s] for s in sorted(path))) for lane, path in paths.items() if path)
    )


def _first_missing(lane: Lane | None, seq: int) -> int:
    """Return the first seq to pull: after our head, or after the certified block if ours may be the wrong branch."""
    if lane is None:
        return 1
    is_other_branch = lane.evidence is not None or lane.is_doubtful or lane.head_seq >= seq
    return (lane.certified_seq if is_other_branch else lane.head_seq) + 1


def _in_order(cut: Sequence[Head], paths: dict[LaneId, dict[int, Entry]]) -> tuple[Entry, ...]:
    """Sort blocks into final order. Iterative, because dependency chains can be thousands of blocks long."""
    covered = {lane: min(path) - 1 for lane, path in paths.items() if path}
    ordered: list[Entry] = []
    depth_max = 1 + sum(map(len, paths.values()))
    for head in sorted(cut, key=lambda head: head.lane):
        stack = [(LaneId(head.lane), head.seq)]
        while stack:
            lane, seq = stack[-1]
            if covered.get(lane, seq) >= seq:
                stack.pop()
                continue
            entry = paths[lane][covered[lane] + 1]
            for dep in entry.block.deps:
                dep_lane = LaneId(dep.lane)
                if covered.get(dep_lane, dep.seq) < dep.seq:
                    stack.append((dep_lane, dep.seq))
                    # A dependency was certified before the block that names it, so there can be no cycle.
                    assert len(stack) <= depth_max, "dependency cycle"
                    break
            else:
                covered[lane] += 1
                ordered.append(entry)
    return tuple(ordered)
