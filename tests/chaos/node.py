"""Runs `formation node` with an externally adjustable wall clock, and optionally as a Byzantine voter.

    python -m tests.chaos.node CONFIG DIALS [liar]

Linux has no namespace for the wall clock, so Python's time functions are patched.
"""

from __future__ import annotations

import mmap
import sys
import time
from functools import partial
from pathlib import Path
from unittest.mock import patch

CLOCK_SHIFT_NS, ATTACK, LIE_COUNT = range(3)
"""Indexes of the dials. The value of ATTACK is an index into `attacks.ATTACKS`."""
_DIALS_SIZE_BYTES = 3 * 8


def open_dials(path: Path) -> memoryview:
    """Map the dials: integers that a node shares with the lab and that survive its restarts."""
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
        from formation.node.wiring import assembly
        from tests.chaos.attacks import Liar

        patch.object(assembly, "StateService", partial(Liar, dials)).start()
    sys.argv = ["formation", "node", "--config", config]
    formation()


if __name__ == "__main__":
    main()
