"""Follows the data of volumes that are in use before all of it has arrived."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from formation.api.restores import GET_BACKUP_TRANSFER, DataProgress
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.data_progress import STALL_S_MAX, progress_text, reported_progress
from formation.apps.planning.observed import Observed
from formation.client.polling import poll
from formation.core.errors import FormationError
from formation.core.units import format_duration

POLL_S = 1.0
# The node tries again meanwhile, because a loose cable looks like damage.
DAMAGE_S_MAX = 30.0


class DamagedDataError(FormationError):
    """No source has a part of a volume that is in use."""


class StalledDataError(FormationError):
    """No data has arrived for `STALL_S_MAX`. The node keeps trying."""


def read_progress(session: AppSession, transfer_id: str) -> DataProgress | None:
    """Return the progress of an app's data. The connected node knows that of its own transfer before any VM reports it."""
    progress = session.api.fetch(GET_BACKUP_TRANSFER, transfer_id)["progress"] if transfer_id else None
    if progress:
        return progress
    return reported_progress(Observed(name=session.name, vms=session.vms()).members())


def await_data(session: AppSession, report: Reporter, transfer_id: str, beat: Callable[[], None] = lambda: None) -> None:
    """Wait until an app has no incomplete disk. Raises `DamagedDataError` or `StalledDataError`."""
    started_s = moved_s = time.monotonic()
    done_bytes = -1
    problem = ""
    for progress in poll(partial(read_progress, session, transfer_id), interval_s=POLL_S):
        if progress is None:
            return
        if progress["done_bytes"] != done_bytes:
            done_bytes, moved_s = progress["done_bytes"], time.monotonic()
        if progress["problem"] not in ("", problem):
            problem = progress["problem"]
            report("warning", "", problem)
        if progress["is_damaged"] and time.monotonic() - moved_s > DAMAGE_S_MAX:
            raise DamagedDataError(progress["problem"])
        if time.monotonic() - moved_s > STALL_S_MAX:
            raise StalledDataError(f"no data has arrived for {format_duration(STALL_S_MAX)} ({progress_text(progress)})")
        report("waiting", "", f"the rest of the data ({progress_text(progress)})", since_s=started_s)
        beat()
