"""Fetches the TUI's data in background threads and delivers it through a queue.

One thread polls the node, one reads the event stream, and one follows the open log, if any. None of them touches the model.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from formation.api.node import GET_STATUS, LIST_NODES, ShownNode, Status
from formation.api.overview import GET_OVERVIEW, Overview
from formation.api.vms import LIST_VMS, ShownVm
from formation.cli.actions.follow import put_until_stopped, read_events
from formation.cli.tui.listings import fetch_listing
from formation.cli.tui.model import Listing, Pane
from formation.client.connections import CURRENT_TRACKER, ConnectionTracker
from formation.client.node import Client
from formation.core.errors import FormationError, NotFoundError

# A few seconds of events on a busy cluster. If the screen falls behind, the reader blocks, which bounds memory.
_QUEUE_SIZE_MAX = 2000
_LOG_TAIL_LINES = 200


@dataclass(frozen=True, slots=True)
class PollResult:
    """The result of one poll of the node."""

    status: Status
    nodes: tuple[ShownNode, ...]
    vms: tuple[ShownVm, ...]
    overview: Overview | None
    """None if the node is older than that route."""
    pane: Pane
    listing: Listing


@dataclass(frozen=True, slots=True)
class Unreachable:
    """A poll that failed."""

    reason: str


@dataclass(frozen=True, slots=True)
class EventReceived:
    """An event from the node's event stream."""

    event: dict[str, Any]


@dataclass(frozen=True, slots=True)
class LogChunk:
    """A chunk of a VM's log, or a note on why the log ended."""

    number: int
    text: str
    note: str = ""


Update = PollResult | Unreachable | EventReceived | LogChunk


@dataclass(eq=False)
class Feed:
    """The background threads and their queue."""

    client: Client
    account_id: str
    """The account whose networks and tags are shown; may be empty."""
    interval_s: float
    permit_for: Callable[[str], bytes]
    """Signs a permit to read a VM's log; returns empty bytes without a key."""
    wake: Callable[[], None]
    """Called from the threads after each update."""

    def __post_init__(self) -> None:
        self._pane = Pane.APPS
        self._updates: queue.Queue[Update] = queue.Queue(_QUEUE_SIZE_MAX)
        self._stopped = threading.Event()
        self._poll_now = threading.Event()
        self._log_connection = ConnectionTracker()
        self.log_number = 0
        """Incremented whenever a log is opened or closed, to identify late chunks from an earlier stream."""

    def start(self) -> None:
        """Start polling and reading events."""
        for job in (self._poll, self._listen):
            threading.Thread(target=job, daemon=True).start()

    def stop(self) -> None:
        """Signal the threads to stop. They are daemon threads and are not joined."""
        self._stopped.set()
        self._poll_now.set()

    def poll_now(self, pane: Pane) -> None:
        """Poll immediately, and fetch this pane's data from now on."""
        self._pane = pane
        self._poll_now.set()

    def open_log(self, vm_id: str, *, is_timed: bool) -> None:
        """Follow this VM's log, and close the previous one."""
        self.close_log()
        threading.Thread(
            target=self._follow_log, args=(self.log_number, self._log_connection, vm_id, is_timed), daemon=True
        ).start()

    def close_log(self) -> None:
        """Stop following the open log."""
        self.log_number += 1
        # An idle guest's stream would otherwise stay open, and its node serves only a few at a time.
        self._log_connection.end()
        self._log_connection = ConnectionTracker()

    def updates(self) -> list[Update]:
        """Return the updates that arrived since the last call."""
        # Only the caller's thread takes from the queue, so it holds at least this many.
        return [self._updates.get_nowait() for _ in range(self._updates.qsize())]

    def _poll(self) -> None:
        while not self._stopped.is_set():
            self._poll_now.clear()
            try:
                client, pane = self.client, self._pane
                listing = fetch_listing(client, pane, self.account_id)
                status, overview = client.fetch(GET_STATUS), None
                with suppress(NotFoundError):
                    overview = client.fetch(GET_OVERVIEW)
                nodes, vms = client.fetch(LIST_NODES), client.fetch(LIST_VMS)
                self._put(PollResult(status, tuple(nodes), tuple(vms), overview, pane, listing))
            except FormationError as error:
                self._put(Unreachable(error.message))
            self._poll_now.wait(self.interval_s)

    def _listen(self) -> None:
        # Start with the node's stored events, so that the user also sees what happened before `top` started.
        for item in read_events(self.client, {}, self._stopped, since="0"):
            if item is not None and not isinstance(item, FormationError) and item.kind not in ("", "gap"):
                self._put(EventReceived(item.data))

    def _follow_log(self, number: int, line: ConnectionTracker, vm_id: str, is_timed: bool) -> None:
        CURRENT_TRACKER.set(line)
        query = {"tail": str(_LOG_TAIL_LINES), "follow": "1"} | ({"timestamps": "1"} if is_timed else {})
        try:
            permit = self.permit_for(vm_id)
            for data in self.client.stream(f"/v1/vms/{vm_id}/logs", query, permit=permit, timeout_s=None):
                if self._stopped.is_set() or self.log_number != number:
                    return
                self._put(LogChunk(number, data.decode("utf-8", "replace")))
            self._put(LogChunk(number, "", "the guest's log has ended"))
        except FormationError as error:
            self._put(LogChunk(number, "", error.message))

    def _put(self, update: Update) -> None:
        put_until_stopped(self._updates, update, self._stopped)
        self.wake()
