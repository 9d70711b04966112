from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import trio
from trio.testing import MockClock

from formation.node.features.images.build import HEARTBEAT_S, with_heartbeat
from formation.pack.builder.image import BuildProgress


async def test_a_silent_build_sends_heartbeats(autojump_clock: MockClock) -> None:
    """A line is added only after a long silence."""
    lines: list[Mapping[str, Any]] = []

    async def work(report: Callable[[BuildProgress], None]) -> str:
        await trio.sleep(HEARTBEAT_S - 1)
        report(BuildProgress(step="step", text="COPY"))
        await trio.sleep(2.5 * HEARTBEAT_S)
        return "built"

    assert await with_heartbeat(lines.append, work) == "built"
    assert [line["step"] for line in lines] == ["step", "log", "log"]
    # A pull sends the same lines.
    assert all(line["text"].startswith("(still working after ") for line in lines[1:])
    assert lines[-1]["text"].endswith("; the last step: COPY)")
