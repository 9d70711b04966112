"""Keeps the labels of the services that one reader sees. They are only in memory, and outlast an outage of their node."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from formation.core.errors import FormationError
from formation.core.spec import VmPhase, VmRecord
from formation.node.features.docker_api.sharing import Sharing, labels_request
from formation.node.features.docker_api.visibility import Labels, node_of

# A peer limits the requests that it serves at one time.
FETCH_PER_NODE_MAX = 2
# The pause doubles, and starts over when the service's record changes.
RETRY_PAUSE_S_MIN, RETRY_PAUSE_S_MAX = 0.25, 5.0


@dataclass(slots=True)
class _Entry:
    record: VmRecord
    labels: Labels | None = None
    secrets: str = ""
    """The digest of the secrets from which `labels` are."""
    failure: FormationError | None = None
    is_fetching: bool = False
    due_s: float = -math.inf
    pause_s: float = RETRY_PAUSE_S_MIN


class LabelCache:
    """Fetches in the background, so that a slow node delays only its own services."""

    def __init__(self, sharing: Sharing, reader_id: str) -> None:
        self.serial = 0
        """Increases when labels arrive."""
        self._sharing, self._reader_id = sharing, reader_id
        self._entries: dict[str, _Entry] = {}
        self._fetches: dict[str, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(FETCH_PER_NODE_MAX))

    def follow(self, records: Sequence[VmRecord]) -> None:
        """Keep the labels of exactly these services."""
        self._entries = {record.vm_id: self._entries.get(record.vm_id) or _Entry(record) for record in records}
        for record in records:
            entry = self._entries[record.vm_id]
            if _version_of(entry.record) != _version_of(record):
                entry.due_s, entry.pause_s = -math.inf, RETRY_PAUSE_S_MIN
            entry.record = record

    def fetch_due(self, nursery: trio.Nursery) -> None:
        """Start to fetch the labels that are missing or outdated."""
        now_s = trio.current_time()
        for entry in self._entries.values():
            if not entry.is_fetching and now_s >= entry.due_s:
                entry.is_fetching = True
                nursery.start_soon(self._fetch, entry)

    def get(self, vm_id: str) -> Labels | None:
        """Return a service's labels. Those of its previous configuration count only until the new one has started."""
        entry = self._entries[vm_id]
        spec, status = entry.record.spec, entry.record.status
        return entry.labels if entry.secrets == spec.secrets or status.revision < spec.boot_revision else None

    def failure(self, vm_id: str) -> FormationError | None:
        """Return why the last attempt to fetch a service's labels has failed."""
        return self._entries[vm_id].failure

    async def _fetch(self, entry: _Entry) -> None:
        record, entry.due_s = entry.record, math.inf
        try:
            async with self._fetches[node_of(record)]:
                labels = await self._sharing.fetch_labels(self._reader_id, record)
        except FormationError as exc:
            entry.failure, is_complete = exc, False
        else:
            self.serial += 1
            entry.labels, entry.secrets, entry.failure = labels, record.spec.secrets, None
            is_complete = bool(labels.started_ms) or record.status.phase is not VmPhase.RUNNING
        entry.is_fetching = False
        if not is_complete:
            entry.due_s = min(entry.due_s, trio.current_time() + entry.pause_s)
            entry.pause_s = min(2 * entry.pause_s, RETRY_PAUSE_S_MAX)


def _version_of(record: VmRecord) -> object:
    """Return a value that changes with a service's labels and with each of its starts."""
    return labels_request("", record), node_of(record), record.status.phase, record.status.since_ms
