"""Sends the log of an app to its page, or the lines of it that a search finds."""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from heapq import merge
from operator import attrgetter
from threading import Lock, Thread
from typing import NoReturn

from formation.api.vms import ShownVm
from formation.apps.status.logs import LogLine, app_logs
from formation.cli.dashboard.channel import TEXT_LENGTH_MAX, Channel, shortened
from formation.cli.framework.terminal_text import without_sequences
from formation.client.cloud import Cloud
from formation.client.vms.log_lines import SHELL_OFFER
from formation.core.errors import FormationError
from formation.core.units import format_count

# Of each VM: the past lines, and the most in one batch.
LINE_COUNT_MAX = 1000
BATCH_INTERVAL_S = 0.5
RETRY_S = 4.0
# Of a long line, this much before its match is shown.
LEAD_LENGTH = 200


class Batch:
    """The lines that wait to be sent. Each VM has its own limit, so a loud one neither delays nor displaces the others."""

    def __init__(self) -> None:
        self._lines: defaultdict[str, deque[LogLine]] = defaultdict(lambda: deque(maxlen=LINE_COUNT_MAX))
        self._counts: Counter[str] = Counter()

    def add(self, line: LogLine) -> None:
        """Add a line, in place of its VM's oldest one if need be."""
        self._lines[line.vm].append(line)
        self._counts[line.vm] += 1

    def lines(self) -> Iterable[LogLine]:
        """Return the lines by time, with a notice for each gap."""
        logs = []
        for vm, lines in self._lines.items():
            text = f"[{format_count(self._counts[vm] - len(lines), 'line')} not shown]"
            gap = [replace(lines[0], text=text, is_notice=True)] if self._counts[vm] > len(lines) else []
            logs.append([*gap, *lines])
        return merge(*logs, key=attrgetter("time_ms"))


class PageLog:
    """`{"log": {}}` makes the page start again, and `{"log": {"is_current": true}}` follows the past lines."""

    def __init__(self, cloud: Cloud, channel: Channel, app: str, search: str = "") -> None:
        self._cloud, self._channel, self._app, self._search = cloud, channel, app, search.lower()
        self._batch, self._batch_lock, self._sending = Batch(), Lock(), Lock()
        self._is_current = False

    def run(self) -> NoReturn:
        """Follow the log."""
        Thread(target=self._keep_sending, daemon=True).start()
        while True:
            try:
                self._read()
            except FormationError as exc:
                self._channel.send({"log": {"error": self._channel.failure(exc)}})
            self._send_batch()
            time.sleep(RETRY_S)

    def _read(self) -> None:
        lines = app_logs(
            self._cloud.api,
            self._cloud.signer,
            self._app,
            lines=LINE_COUNT_MAX,
            follow=True,
            is_over=self._note_poll,
            # The page has no shell.
            omitted=SHELL_OFFER,
            search=(lambda text: bool(matching_rows(text, self._search))) if self._search else None,
        )
        self._is_current = False
        self._channel.send({"log": {}})
        for line in lines:
            with self._batch_lock:
                for text in matching_rows(line.text, "" if line.is_notice else self._search):
                    self._batch.add(replace(line, text=text))

    def _note_poll(self, _: Sequence[ShownVm]) -> bool:
        if not self._is_current:
            self._is_current = True
            self._send_batch()
            self._channel.send({"log": {"is_current": True}})
        return False

    def _keep_sending(self) -> None:
        while True:
            time.sleep(BATCH_INTERVAL_S)
            self._send_batch()

    def _send_batch(self) -> None:
        with self._sending:
            with self._batch_lock:
                batch, self._batch = self._batch, Batch()
            for line in batch.lines():
                self._channel.send({"line": asdict(line) | {"text": excerpt(line.text, self._search)}})


def matching_rows(text: str, search: str) -> list[str]:
    """Return the rows of a line that a search finds. As in `app logs`, each state of a progress bar has its own."""
    rows = (row.expandtabs() for row in without_sequences(text).lstrip("\r").split("\r"))
    return [row for row in rows if search in row.lower()]


def excerpt(text: str, search: str) -> str:
    """Return a line as the page shows it. Of a long one, that is the part with the match."""
    text = without_sequences(text)
    start = text.lower().find(search)
    is_beyond = start + len(search) > TEXT_LENGTH_MAX and start > LEAD_LENGTH
    return f"[cut] …{shortened(text[start - LEAD_LENGTH :])}" if is_beyond else shortened(text)
