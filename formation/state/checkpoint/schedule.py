"""Decides at which heights all replicas capture a checkpoint."""

from __future__ import annotations

# These bound what a joining node replays after the snapshot, and the time between checkpoints of an active cluster.
CHECKPOINT_OP_COUNT = 50_000
CHECKPOINT_INTERVAL_MS = 60_000
# With `IDLE_CHECKPOINTS`, lease renewals are not counted, because a checkpoint costs more disk writes than five of them.
# They cause one after the longer interval, or at a multiple of the height count: a quarter of the heights that peers keep.
CHECKPOINT_IDLE_INTERVAL_MS = 3_600_000
CHECKPOINT_IDLE_HEIGHT_COUNT = 1_024
# Minimum interval for operator-requested checkpoints. Storing one blocks a node's commits for some tenths of a second.
CHECKPOINT_WANTED_INTERVAL_MS = 5_000


def is_checkpoint_due(op_count: int, *, spine_ms: int, checkpoint_ms: int) -> bool:
    """Whether a checkpoint is due at this height. Every replica decides the same.

    Args:
      op_count: operations made final since the last checkpoint.
      spine_ms: spine time at this height.
      checkpoint_ms: spine time at the last checkpoint, or at genesis.
    """
    return op_count >= CHECKPOINT_OP_COUNT or (op_count > 0 and spine_ms - checkpoint_ms >= CHECKPOINT_INTERVAL_MS)


def is_idle_checkpoint_due(height: int, *, spine_ms: int, checkpoint_ms: int) -> bool:
    """Whether a checkpoint is due although the operations since the last one, if any, only renewed leases."""
    is_turn = height % CHECKPOINT_IDLE_HEIGHT_COUNT == 0
    return spine_ms - checkpoint_ms >= (CHECKPOINT_INTERVAL_MS if is_turn else CHECKPOINT_IDLE_INTERVAL_MS)
