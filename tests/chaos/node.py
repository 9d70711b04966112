"""`formation node` with a wall clock that can be set from outside, and as a liar if that is asked for.

    python -m tests.chaos.node CONFIG DIALS [liar]

Linux has no namespace for the wall clock, so it is exchanged where Python reads it.
"""

from __future__ import annotations

import mmap
import sys
import time
from functools import partial
from pathlib import Path

CLOCK_SHIFT_NS, ATTACK, LIE_COUNT = range(3)
"""Dials. An attack is its place in `attacks.ATTACKS`."""
_DIALS_SIZE_BYTES = 3 * 8


def open_dials(path: Path) -> memoryview:
    """Numbers that a node shares with the lab, and keeps when it starts again."""
    with path.open("a+b") as file:
        file.truncate(_DIALS_SIZE_BYTES)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


def main() -> None:
    config, path, *role = sys.argv[1:]
    dials, true_ns = open_dials(Path(path)), time.time_ns
    time.time_ns = lambda: true_ns() + dials[CLOCK_SHIFT_NS]
    time.time = lambda: time.time_ns() / 1e9
    from formation.cli.main import main as formation

    if role:
        from formation.node import wiring
        from tests.chaos.attacks import Liar

        vars(wiring)["StateService"] = partial(Liar, dials)
    sys.argv = ["formation", "node", "--config", config]
    formation()


if __name__ == "__main__":
    main()
