"""Measures the files that restores and undone updates have kept, so that their owner can be told."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

# A command waits for the size of each of an app's folders.
MEASURE_S_MAX = 0.5
_BLOCK_SIZE_BYTES = 512
# See `virtiofsd.trial_path`. The name gets a suffix when the trial ends.
_TRIAL = re.compile(r"removed-by-(?!.*-in-release-).*")


def measure_replaced(directory: Path) -> tuple[int, bool] | None:
    """Return the space that a hidden directory takes, and whether all of it was counted. Blocks.

    None: it has nothing, or must not be removed now, because an update that is on trial may need its files.
    """
    try:
        names = [] if directory.is_symlink() else os.listdir(directory)
    except PermissionError:
        return (0, False) if os.path.lexists(directory) else None
    except OSError:
        return None
    if not names or any(map(_TRIAL.fullmatch, names)):
        return None
    size_bytes, is_complete, pending, deadline_s = 0, True, [str(directory)], time.monotonic() + MEASURE_S_MAX
    while pending:
        try:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    if time.monotonic() > deadline_s:
                        return size_bytes, False
                    size_bytes += entry.stat(follow_symlinks=False).st_blocks * _BLOCK_SIZE_BYTES
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
        except OSError:
            is_complete = False
    return size_bytes, is_complete
