"""The rows that list an app's backups."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypedDict

from formation.apps.backups.catalog import CLUSTER, MACHINE_ID_LENGTH, Catalog, Found, source_text
from formation.client.copies.lookup import time_text
from formation.core.errors import DeniedError


class ListedBackup(TypedDict):
    """A time to which an app can be restored. The cluster's points have only their time."""

    at: str
    taken_ms: int
    source: str
    app: str
    machine: str
    contents: str
    volumes: dict[str, int | None]
    """The stored size of each volume, if it was recorded."""
    warnings: list[str]


def cluster_row(app: str, taken_ms: int) -> ListedBackup:
    """Return the row of a point in the cluster."""
    return ListedBackup(
        at=time_text(taken_ms), taken_ms=taken_ms, source=CLUSTER, app=app, machine="", contents="", volumes={}, warnings=[]
    )


def target_rows(catalog: Catalog, warn: Callable[[str], None]) -> Iterator[ListedBackup]:
    """Yield the row of each record. `warn` names those that are truncated instead."""
    for stored in catalog.records:
        if stored.is_truncated:
            warn(f"the record of {stored} is truncated")
            continue
        row = cluster_row(stored.name.app, stored.name.taken_ms)
        row["source"] = source_text(stored.source)
        found = catalog.open(stored)
        if isinstance(found, Found):
            row["machine"] = found.machine
            row["contents"] = found.contents
            row["warnings"] = list(found.backup.warnings)
            row["volumes"] = {volume.name: volume.data_bytes for volume in found.backup.volumes}
        else:
            row["machine"] = stored.name.writer[:MACHINE_ID_LENGTH]
            row["contents"] = "encrypted for another key" if isinstance(found, DeniedError) else "unreadable"
        yield row
