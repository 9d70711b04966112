"""How long a question takes while bulk streams fill the line: blocks and acknowledgements behind images and catching up.

Two processes on the loopback of a network namespace of their own, shaped by the kernel's token bucket (`tc`, tbf) to a home
connection's 10 Mbit/s in each direction together; needs root. 32 bytes go there and back on an open stream, while so many
streams of the same connection pour from the same side. `ours` lets questions go before what is bulk, `unordered` is ours
without that, js-libp2p has no order either.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.macro.p2p_network import JS, OURS, UNORDERED, connect, present_kinds, running_peers
from bench.macro.p2p_stream import QUESTION_SIZE_BYTES
from bench.results import percentile
from bench.sheet import CannotMeasureError, LackError, Sheet

# What the bucket lets through at once; below some KB loopback's large segments would not pass.
_BURST = "32kbit"
# The bucket's queue, about that of a home router.
_QUEUE_LATENCY = "100ms"
_PIECE_BYTES = 256 * 1024
_WARM_UP_COUNT = 10
_POUR_TIMEOUT_S = 240.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much is measured."""

    rounds: int
    line_mbit_per_s: int
    pour_counts: tuple[int, ...]
    question_count: int
    pour_size_bytes: int
    """Of all streams together: enough to outlast the questions of the slowest."""


def missing_reason() -> str | None:
    """Why there can be no slow line on this machine; None: there can."""
    if os.geteuid() != 0:
        return "only root makes network namespaces"
    lacking = [tool for tool in ("ip", "tc") if shutil.which(tool) is None]
    return f"this machine lacks {' and '.join(lacking)} (Debian: iproute2)" if lacking else None


@contextmanager
def slow_line(rate_mbit_per_s: int) -> Iterator[str]:
    """Name of a network namespace with a slow loopback.

    Raises:
      CannotMeasureError: the kernel makes none.
    """
    name = f"fmnslow{os.getpid()}"
    shape = ["tbf", "rate", f"{rate_mbit_per_s}mbit", "burst", _BURST, "latency", _QUEUE_LATENCY]
    try:
        for command in (
            ["ip", "netns", "add", name],
            ["ip", "-n", name, "link", "set", "lo", "mtu", "1500", "up"],
            ["tc", "-n", name, "qdisc", "add", "dev", "lo", "root", *shape],
        ):
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode:
                raise CannotMeasureError(f"{' '.join(command)}: {done.stderr.strip()}")
        yield name
    finally:
        subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


def record(plan: Plan, sheet: Sheet) -> None:
    """Run a plan."""
    if (reason := missing_reason()) is not None:
        raise LackError(reason)
    for kind in sheet.turns(plan.rounds, present_kinds((OURS, UNORDERED, JS), sheet)):
        with sheet.attempt(kind):
            _run(plan, kind, sheet)


def _run(plan: Plan, kind: str, sheet: Sheet) -> None:
    for pour_count in plan.pour_counts:
        with (
            slow_line(plan.line_mbit_per_s) as namespace,
            running_peers((kind, kind), namespace=namespace) as (sender, receiver),
        ):
            connect(sender, receiver)
            sender("round_trips", peer=receiver.node_id, count=_WARM_UP_COUNT, size=QUESTION_SIZE_BYTES)
            size = plan.pour_size_bytes // max(1, pour_count)
            pours = [sender.begin("pour", peer=receiver.node_id, size=size, piece=_PIECE_BYTES) for _ in range(pour_count)]
            taken = sorted(
                sender(
                    "round_trips",
                    peer=receiver.node_id,
                    count=plan.question_count,
                    size=QUESTION_SIZE_BYTES,
                    timeout_s=_POUR_TIMEOUT_S,
                )
            )
            what = f"beside {pour_count} streams" if pour_count else "on an idle line"
            sheet.add(f"{what}: p50", percentile(taken, 0.5) / 1e3, "ms", system=kind)
            sheet.add(f"{what}: p99", percentile(taken, 0.99) / 1e3, "ms", system=kind)
            poured = [sender.result(pour, timeout_s=_POUR_TIMEOUT_S) for pour in pours]
            if poured:
                whole_s = max(pour["seconds"] for pour in poured)
                sheet.add(
                    f"{what}: what they carried together",
                    sum(pour["size"] for pour in poured) / 1e6 / whole_s,
                    "MB/s",
                    system=kind,
                )
