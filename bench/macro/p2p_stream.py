"""What one stream of one connection carries, and how long a question takes: ours and js-libp2p, and each to the other.

Two processes on loopback, TCP, Noise and Yamux. The sender writes pieces of one size, ends, and is answered with the count
of what was read: the time is until then. A round trip is 32 bytes there and back, on a stream that is open, or on one of its
own (opened, negotiated, asked, answered, ended in both directions).
"""

from __future__ import annotations

from dataclasses import dataclass

from bench.macro.p2p_network import JS, OURS, connect, present_kinds, running_peers
from bench.macro.state_network import cpu_s
from bench.results import percentile
from bench.sheet import CannotMeasureError, Sheet

QUESTION_SIZE_BYTES = 32
# Pieces with what is sent in a round of the full size; small pieces are slow, so fewer of them.
PIECES_MIB = {1024: 8, 64 * 1024: 256, 1 << 20: 256}
# The first streams find their windows small and js its code not compiled.
WARM_UP_SHARE = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much is measured."""

    rounds: int
    is_mixed: bool
    """Whether each also sends to the other kind."""
    size_share: float
    question_count: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run a plan."""
    kinds = present_kinds((OURS, JS), sheet)
    pairs = [(one, other) for one in kinds for other in kinds if one == other or plan.is_mixed]
    # Those of one kind first, for their ratio is what is asked for: they stand side by side in time.
    for pair in sheet.turns(plan.rounds, sorted(pairs, key=lambda pair: pair[0] != pair[1])):
        with sheet.attempt(" → ".join(pair)):
            _run(plan, pair, sheet)


def _run(plan: Plan, kinds: tuple[str, str], sheet: Sheet) -> None:
    name = " → ".join(dict.fromkeys(kinds))
    with running_peers(kinds) as (sender, receiver):
        connect(sender, receiver)
        for piece, size_mib in PIECES_MIB.items():
            size = piece * max(1, int(size_mib * plan.size_share * 2**20 / piece))
            sender("pour", peer=receiver.node_id, size=max(piece, int(size * WARM_UP_SHARE)), piece=piece)
            before_s = [cpu_s(peer.pid) for peer in (sender, receiver)]
            took = sender("pour", peer=receiver.node_id, size=size, piece=piece)
            used_s = [cpu_s(peer.pid) - before for peer, before in zip((sender, receiver), before_s, strict=True)]
            if took["size"] != size:
                raise CannotMeasureError(f"{took['size']} of {size} bytes arrived")
            sheet.add(f"pieces of {_size(piece)}", size / 1e6 / took["seconds"], "MB/s", system=name)
            sheet.add(f"pieces of {_size(piece)}, CPU of both together", sum(used_s) * 1e3 / (size / 1e6), "ms/MB", system=name)
        for command, what in (("round_trips", "round trip on an open stream"), ("requests", "open, ask, answer, end")):
            sender(command, peer=receiver.node_id, count=max(1, plan.question_count // 4), size=QUESTION_SIZE_BYTES)
            taken = sorted(sender(command, peer=receiver.node_id, count=plan.question_count, size=QUESTION_SIZE_BYTES))
            sheet.add(f"{what}: p50", percentile(taken, 0.5) / 1e3, "ms", system=name)
            sheet.add(f"{what}: p99", percentile(taken, 0.99) / 1e3, "ms", system=name)


def _size(size_bytes: int) -> str:
    return f"{size_bytes // 1024} KiB" if size_bytes < 2**20 else f"{size_bytes // 2**20} MiB"
