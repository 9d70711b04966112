"""Compares the data that a cluster still has of an app with the app's backup."""

from __future__ import annotations

import math
from collections.abc import Mapping

from formation.apps.backups.points import ClusterPoints
from formation.apps.backups.releases import volumes_of
from formation.apps.engine.session import AppSession
from formation.backup.target.record import AppBackup
from formation.client.intents import now_ms
from formation.core.crypto.keys import KeyPair
from formation.core.units import format_duration

# A backup is taken just after a point of its own, and a copy is quicker to start from.
LEAD_MS_MIN = 60_000


def data_times_ms(session: AppSession, key: KeyPair) -> dict[str, float]:
    """Return the time of each volume's newest reachable state. That of a volume on a live machine is infinite."""
    observed = session.observe()
    live = session.live_node_ids()
    points = ClusterPoints(session, observed, key)
    times_ms: dict[str, float] = {}
    for volume in volumes_of(observed.released_services) & observed.volumes.keys():
        if observed.volumes[volume].node_id in live:
            times_ms[volume] = math.inf
        elif sizes_bytes := points.sizes_bytes(volume):
            times_ms[volume] = max(sizes_bytes)
    return times_ms


def is_newer(backup: AppBackup, times_ms: Mapping[str, float]) -> bool:
    """Whether a backup has a later state of an app's volumes, and no earlier one. A machine that was off lacks copies."""
    saved_ms = {volume.name: volume.taken_ms for volume in backup.volumes}
    leads_ms = [saved_ms.get(volume, 0) - time_ms for volume, time_ms in times_ms.items()]
    return max(leads_ms, default=0) > LEAD_MS_MIN and min(leads_ms) >= 0


def age_text(taken_ms: int) -> str:
    """Say how old a copy or a backup is."""
    return format_duration(max(0, now_ms() - taken_ms) // 1000)
