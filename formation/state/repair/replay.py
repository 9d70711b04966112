"""Replays a store outside a running node."""

from __future__ import annotations

from formation.state.replica.replica import REPLAY_ERRORS, Replica
from formation.state.store.interface import DamagedStoreError, Loaded


def replay(replica: Replica, loaded: Loaded, *, name: str) -> None:
    """Give an empty replica the contents of the store `name`. Raises DamagedStoreError."""
    try:
        repeat_count = replica.recover_checkpoint(loaded.meta, loaded.buckets)
        for index, record in enumerate(loaded.records):
            replica.recover(record, is_repeat=index < repeat_count)
    except REPLAY_ERRORS as exc:
        raise DamagedStoreError(f"cannot read the state store {name}: {exc}") from exc
    replica.finish_recovery()
