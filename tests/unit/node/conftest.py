from __future__ import annotations

from typing import Any

import pytest
import trio.testing

# Real idle seconds before the clock jumps. The nodes' worker threads (stores, images) finish sooner.
JUMP_AFTER_S = 0.003
# The same under `instant_threads` while a thread runs. It is finite, because a thread may itself wait for the clock.
JUMP_DESPITE_THREAD_S = 10.0


@pytest.fixture
def jumping_clock() -> trio.testing.MockClock:
    """A clock that jumps ahead when all tasks are waiting."""
    return trio.testing.MockClock(autojump_threshold=JUMP_AFTER_S)


@pytest.fixture
def instant_threads(jumping_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop `jumping_clock` while a worker thread runs. On a busy machine, it would otherwise race ahead of a commit."""
    run_sync, running_count = trio.to_thread.run_sync, 0

    async def run_with_clock_stopped(*arguments: Any, **options: Any) -> Any:
        nonlocal running_count
        running_count += 1
        jumping_clock.autojump_threshold = JUMP_DESPITE_THREAD_S
        try:
            return await run_sync(*arguments, **options)
        finally:
            running_count -= 1
            if not running_count:
                jumping_clock.autojump_threshold = JUMP_AFTER_S

    monkeypatch.setattr(trio.to_thread, "run_sync", run_with_clock_stopped)
