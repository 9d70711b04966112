"""Interleaves the logs of an app's VMs by time.

Each VM is read by a thread of its own, so an unreachable node delays only its own VMs. While following, the list of VMs is
polled: a new VM, such as a stand-in, gets a reader, and a VM that has booted again is resumed where its last response ended.
"""

from __future__ import annotations

import heapq
import queue
import re
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Literal

from formation.api.vms import ShownVm
from formation.apps.backups.releases import services_of
from formation.apps.status.app_status import app_vms, find_app
from formation.client.connections import CURRENT_TRACKER, ConnectionTracker
from formation.client.intents import network_id_of, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.vms.condition import ENDED_PHASES, service_of
from formation.client.vms.containers import app_vm_name, is_app_vm
from formation.client.vms.log_lines import TAIL_COUNT_MAX, LogCursor
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError, UsageError

TAIL_COUNT_DEFAULT = 200
POLL_INTERVAL_S = 1.0
# New lines wait this long for earlier ones from other nodes.
HOLD_S = 0.2
# How long the connected node may be unreachable. A restart takes a few seconds.
ABSENCE_S_MAX = 60.0
# A node serves 16 sessions to each peer, including those of `exec`. The logs of further VMs on one node are polled.
STREAM_COUNT_MAX = 8
_RESPONSE_TIMEOUT_S = 30.0
# When the queue is full, the readers wait for the caller.
_QUEUED_COUNT_MAX = 10_000
# Lines that are read before those asked for, so that a resumed request does not take them for new.
_EARLIER_COUNT = 1000

_Tail = int | Literal["all"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LogLine:
    """A line of a guest's console. The text is untrusted, and may contain control characters."""

    service: str
    vm: str
    """The VM's name, which tells replicas and stand-ins apart."""
    time_ms: int
    """The line's time since the Unix epoch, by the clock of the VM's node."""
    text: str
    is_notice: bool = False
    """The text is not the guest's, but says why its log is unavailable."""
    is_error: bool = False
    """A container wrote it to standard error."""


def app_logs(
    api: Client,
    signer: Signer,
    app: str,
    services: Sequence[str] = (),
    *,
    lines: int | None = None,
    since: str = "",
    follow: bool = False,
    is_over: Callable[[Sequence[ShownVm]], bool] = lambda _: False,
    omitted: re.Pattern[str] | None = None,
    search: Callable[[str], bool] | None = None,
) -> Iterator[LogLine]:
    """Return the log lines of an app, or of some of its services, oldest first. Closing the iterator ends its connections.

    Args:
      lines: the number of past lines of each VM; by default 200, or all since `since`.
      since: a time such as `10m` or `2026-01-31T12:00:00Z`.
      is_over: called with the VMs at each poll. While it is true, following ends as soon as no VM can log any more.
      omitted: lines that match it are left out, and do not count for `lines`.
      search: the same for the texts that it rejects. All lines that the nodes keep are then read.

    Raises:
      NotFoundError: the account has no such app or service.
      UsageError: `lines` or `since` is invalid.
    """
    if lines is None:
        lines = TAIL_COUNT_MAX if since else TAIL_COUNT_DEFAULT
    if not 0 <= lines <= TAIL_COUNT_MAX:
        raise UsageError(f"cannot show {lines} lines of a log", hint=f"give 0 to {TAIL_COUNT_MAX}")
    record = find_app(api, signer.account_id, app)
    vms = app_vms(api, signer.account_id, app)
    known = {service.name for service in services_of(record.releases)} | set(map(service_of, vms))
    if unknown := [service for service in services if service not in known]:
        raise NotFoundError(f"app {app} has no service {unknown[0][:80]!r}", hint=f"its services: {', '.join(sorted(known))}")
    network_id = network_id_of(api)

    def selected(found: Iterable[ShownVm]) -> list[ShownVm]:
        if services:
            return [vm for vm in found if service_of(vm) in services]
        return [vm for vm in found if not is_app_vm(vm)]

    def request(vm_id: str, query: Mapping[str, str]) -> Iterator[bytes]:
        permit = sign_permit(signer, network_id, "vm.attach", vm_id)
        timeout_s = None if "follow" in query else _RESPONSE_TIMEOUT_S
        return api.stream(f"/v1/vms/{vm_id}/logs", query, permit=permit, timeout_s=timeout_s)

    def poll() -> list[ShownVm]:
        return selected(app_vms(api, signer.account_id, app))

    logs = _Interleaver(request, since, is_over, omitted, search)
    return logs.run(selected(vms), lines, poll if follow else None)


def _by_time(logs: Iterable[Iterable[LogLine]]) -> Iterator[LogLine]:
    """Merge logs by time. Each VM's lines keep their order, even if its node's clock has jumped."""
    return heapq.merge(*logs, key=attrgetter("time_ms"))


class _Reader:
    """Reads one VM's log, one request at a time."""

    def __init__(self, vm: ShownVm, request: Callable[[str, Mapping[str, str]], Iterator[bytes]], since: str) -> None:
        self.vm, self._request, self._since = vm, request, since
        self._cursor, self._tracker = LogCursor(), ConnectionTracker()
        self._thread: threading.Thread | None = None
        self._read_in: object = None
        """The VM's state when the last complete request began."""
        self._has_noticed = False
        self.is_following = False
        self.next_tail = TAIL_COUNT_MAX
        self.error: Exception | None = None
        """What ended the reading thread, for the caller's thread to raise."""

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    @property
    def may_have_more(self) -> bool:
        return bool(self.vm.get("placement")) and (self.vm["phase"] not in ENDED_PHASES or self._read_in != self._state)

    @property
    def _state(self) -> object:
        return self.vm["phase"], self.vm["status"].get("since_ms"), self.vm["node"]

    def start(self, take: Callable[[LogLine], None], *, tail: _Tail, follow: bool) -> None:
        self._tracker, self.is_following = ConnectionTracker(), follow
        self._thread = threading.Thread(target=self._read, args=(take, tail, self._state), daemon=True)
        self._thread.start()

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def stop(self) -> None:
        self._tracker.end()

    def _read(self, take: Callable[[LogLine], None], tail: _Tail, state: object) -> None:
        CURRENT_TRACKER.set(self._tracker)
        since = self._cursor.resume() or self._since
        query = {"tail": str(tail), "timestamps": "1"}
        if since:
            query["since"] = since
        if app_vm_name(self.vm):
            query["streams"] = "1"
        if self.is_following:
            query["follow"] = "1"
        is_open = False
        try:
            if self.vm["phase"] == "unknown":
                raise UnavailableError(self.vm["reason"])
            for data in self._request(self.vm["vm_id"], query):
                is_open = True
                self._has_noticed = False
                self.next_tail = TAIL_COUNT_MAX
                for time_ms, text in self._cursor.feed(data):
                    take(self._line(time_ms, text, names_stream="streams" in query))
            for time_ms, text in self._cursor.finish():
                take(self._line(time_ms, text, names_stream="streams" in query))
        except (ConflictError, NotFoundError):
            # The VM has no log yet, or has just been deleted.
            pass
        except FormationError as exc:
            if isinstance(exc, UsageError) and exc.message.startswith("since"):
                self.error = exc
            elif not (self._has_noticed or self._tracker.is_over or (is_open and self.is_following)):
                # A followed log that breaks is requested again, and only that error names the right node.
                self._has_noticed = True
                take(self._line(time.time_ns() // 1_000_000, exc.message, is_notice=True))
            return
        except Exception as exc:  # noqa: BLE001 - the caller's thread raises it
            self.error = exc
            return
        self._read_in = state

    def _line(self, time_ms: int, text: str, *, names_stream: bool = False, is_notice: bool = False) -> LogLine:
        name = self.vm["spec"]["name"]
        is_error = names_stream and text.startswith("stderr ")
        if names_stream:
            text = text.removeprefix("stderr " if is_error else "stdout ")
        return LogLine(service=service_of(self.vm), vm=name, time_ms=time_ms, text=text, is_notice=is_notice, is_error=is_error)


@dataclass(eq=False)
class _Interleaver:
    """Owns the readers of one call."""

    request: Callable[[str, Mapping[str, str]], Iterator[bytes]]
    since: str
    may_end: Callable[[Sequence[ShownVm]], bool] = lambda _: False
    omitted: re.Pattern[str] | None = None
    search: Callable[[str], bool] | None = None

    def __post_init__(self) -> None:
        self._readers: dict[str, _Reader] = {}
        self._queue: queue.Queue[LogLine] = queue.Queue(_QUEUED_COUNT_MAX)
        self._is_over = False

    def run(self, vms: Sequence[ShownVm], lines: int, poll: Callable[[], Sequence[ShownVm]] | None) -> Iterator[LogLine]:
        try:
            self._update(vms)
            is_exact = poll is None and self.omitted is None
            count = lines if is_exact else min(lines + _EARLIER_COUNT, TAIL_COUNT_MAX)
            yield from self._history(lines, tail="all" if self.search else count)
            if poll is not None:
                yield from self._follow(poll)
        finally:
            self._is_over = True
            for reader in self._readers.values():
                reader.stop()

    def _history(self, lines: int, *, tail: _Tail) -> Iterator[LogLine]:
        readers = [reader for reader in self._readers.values() if reader.may_have_more]
        logs = [deque[LogLine](maxlen=lines) for _ in readers]
        notices: list[LogLine] = []
        for first in range(0, len(readers), STREAM_COUNT_MAX):
            batch = list(zip(readers, logs, strict=True))[first : first + STREAM_COUNT_MAX]
            for reader, log in batch:
                # If this request fails, the first one that works must not show more past lines than were asked for.
                reader.next_tail = lines
                reader.start(self._filtered(_sorter(log, notices)), tail=tail, follow=False)
            for reader, _ in batch:
                reader.wait()
                if reader.error is not None:
                    raise reader.error
        yield from _by_time(logs)
        yield from notices

    def _follow(self, poll: Callable[[], Sequence[ShownVm]]) -> Iterator[LogLine]:
        seen_s = time.monotonic()
        tracker = CURRENT_TRACKER.get()
        while tracker is None or not tracker.is_over:
            self._start_readers()
            poll_s = time.monotonic() + POLL_INTERVAL_S
            while time.monotonic() < poll_s:
                # Do not wait while the readers are ahead.
                time.sleep(HOLD_S if self._queue.qsize() < _QUEUED_COUNT_MAX // 2 else 0)
                yield from self._drain()
            try:
                vms = poll()
                self._update(vms)
                seen_s = time.monotonic()
                if self.may_end(vms) and not any(each.is_busy or each.may_have_more for each in self._readers.values()):
                    yield from self._drain()
                    return
            except UnavailableError:
                if time.monotonic() - seen_s > ABSENCE_S_MAX:
                    raise

    def _update(self, vms: Sequence[ShownVm]) -> None:
        current = {vm["vm_id"]: vm for vm in vms}
        for vm_id in self._readers.keys() - current.keys():
            # A deleted VM's last lines may still be on their way.
            if not self._readers[vm_id].is_busy:
                del self._readers[vm_id]
        for vm_id, vm in current.items():
            reader = self._readers.setdefault(vm_id, _Reader(vm, self.request, self.since))
            if reader.is_following and (vm["node"] != reader.vm["node"] or vm["phase"] == "unknown"):
                # A connection through a dead node can stay open for minutes.
                reader.stop()
            reader.vm = vm

    def _start_readers(self) -> None:
        busy = [reader for reader in self._readers.values() if reader.is_busy]
        streams = Counter(reader.vm["node"] for reader in busy if reader.is_following)
        for reader in self._readers.values():
            if reader.error is not None:
                raise reader.error
            if reader not in busy and reader.may_have_more:
                follow = reader.vm["phase"] not in ENDED_PHASES and streams[reader.vm["node"]] < STREAM_COUNT_MAX
                streams[reader.vm["node"]] += follow
                reader.start(self._filtered(self._put), tail=reader.next_tail, follow=follow)

    def _filtered(self, take: Callable[[LogLine], None]) -> Callable[[LogLine], None]:
        return lambda line: take(line) if self._is_wanted(line) else None

    def _is_wanted(self, line: LogLine) -> bool:
        if self.omitted and self.omitted.fullmatch(line.text):
            return False
        return line.is_notice or self.search is None or self.search(line.text)

    def _put(self, line: LogLine) -> None:
        while not self._is_over:
            with suppress(queue.Full):
                return self._queue.put(line, timeout=POLL_INTERVAL_S)
        return None

    def _drain(self) -> Iterator[LogLine]:
        logs: defaultdict[str, list[LogLine]] = defaultdict(list)
        for _ in range(self._queue.qsize()):
            line = self._queue.get_nowait()
            logs[line.vm].append(line)
        return _by_time(logs.values())


def _sorter(log: deque[LogLine], notices: list[LogLine]) -> Callable[[LogLine], None]:
    return lambda line: notices.append(line) if line.is_notice else log.append(line)
