"""Submits an intent and follows it to its outcome: the I/O driver of `IntentTracker`.

One thread reads the event stream and resumes it after a break. Another submits the signed intent, which is idempotent, and
retries while the node is unreachable. The main thread polls the VM and feeds the tracker, so Ctrl-C always works immediately.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TypeVar

from formation.api.vms import GET_VM, ShownVm
from formation.cli.actions.lookup import node_names
from formation.cli.actions.progress import FRAME_S, Progress
from formation.cli.actions.tracker import Goal, IntentTracker
from formation.cli.framework.context import Cli
from formation.client.intents import retry_delays, submit_with_retry
from formation.client.node import Client, ServerEvent
from formation.client.polling import poll
from formation.client.vms.condition import app_of, label_of
from formation.core.errors import FormationError, InterruptedByUserError, NotFoundError, UnavailableError
from formation.core.event import VmDeleted, VmDesired
from formation.core.intent import SignedIntent
from formation.core.own_names import own_name

T = TypeVar("T")
# A VM passes through only a few reasons during one command.
_REASON_COUNT_MAX = 32

# Polling detects what no event reports, such as an unreachable node.
POLL_INTERVAL_S = 2.0
# The poll interval while a terminal event awaits its certificate.
CONFIRM_INTERVAL_S = 0.05
# Events trail a faster poll by milliseconds. A request that changed nothing has no events and waits this long.
LAST_EVENTS_S = 1.0
# Open the stream before submitting, so that no step is missed, but wait no longer than this for an older node.
OPEN_WAIT_S = 2.0
# Far more than one VM's events. A full queue blocks only the reader thread.
_QUEUE_SIZE_MAX = 1000


@dataclass(frozen=True, slots=True)
class _Submitted:
    """The intent is certified, or its submission failed with `error`."""

    error: FormationError | None = None


_Message = ServerEvent | FormationError | _Submitted | None
"""An item of `read_events`, or the outcome of the submission."""


def submit_and_follow(cli: Cli, intent: SignedIntent, watch: IntentTracker, *, no_wait: bool = False, timeout_s: float) -> None:
    """Submit an intent and show its steps until it reaches its goal, or with `no_wait` until the cluster has accepted it."""
    watch.node_names = node_names(cli)
    with Progress(cli.out) as progress:
        if no_wait:
            submit_with_retry(cli.client, intent)
            # Only a new VM lists its steps in its result.
            progress.steps(() if intent.intent.object_id else watch.on_accepted(time.monotonic()))
        else:
            _follow(cli.client, intent, watch, progress, timeout_s=timeout_s)


def follow_change(cli: Cli, vm: ShownVm, event: VmDesired | VmDeleted, *, no_wait: bool = False, timeout_s: float) -> ShownVm:
    """Start, stop, pause or delete a VM. Returns its last known record."""
    watch = IntentTracker(
        goal=Goal.GONE if isinstance(event, VmDeleted) else Goal(event.desired.value),
        vm_id=vm["vm_id"],
        label=label_of(vm),
        generation=vm["spec"]["generation"] if isinstance(event, VmDeleted) else event.generation,
        started_s=time.monotonic(),
        is_placed=bool(vm["placement"]),
    )
    if app_of(vm):
        from formation.apps.engine.origins import reported_text

        # Each poll repeats the reason, whose names take requests.
        watch.reported_text = lru_cache(maxsize=_REASON_COUNT_MAX)(partial(reported_text, cli.client, vm))
    submit_and_follow(cli, cli.account.sign(event, vm["vm_id"]), watch, no_wait=no_wait, timeout_s=timeout_s)
    return watch.vm or (vm if no_wait else vm | {"phase": watch.goal.value})


def _follow(client: Client, intent: SignedIntent, watch: IntentTracker, progress: Progress, *, timeout_s: float) -> None:
    messages: queue.Queue[_Message] = queue.Queue(_QUEUE_SIZE_MAX)
    stopped = threading.Event()
    follower = _Follower(client, watch, progress, messages)
    reader = threading.Thread(target=_read_events, args=(client, {"object": watch.vm_id}, messages, stopped), daemon=True)
    sender = threading.Thread(target=_send, args=(client, intent, messages), daemon=True)
    try:
        reader.start()
        follower.wait_open()
        sender.start()
        follower.run(deadline_s=watch.started_s + timeout_s, timeout_s=timeout_s)
    except KeyboardInterrupt as exc:
        progress.clear()
        raise InterruptedByUserError(
            f"interrupted; the request for {own_name(watch.label)} continues in the cluster",
            hint=f"formation vm show {watch.label}   (id {watch.vm_id})",
        ) from exc
    finally:
        stopped.set()
    if watch.failure is not None:
        raise watch.failure


@dataclass
class _Follower:
    """The main thread's loop."""

    client: Client
    watch: IntentTracker
    progress: Progress
    messages: queue.Queue[_Message]

    def wait_open(self) -> None:
        """Wait briefly for the stream to open, so that the first steps are not missed."""
        with suppress(queue.Empty):
            self._take(self.messages.get(timeout=OPEN_WAIT_S))

    def run(self, *, deadline_s: float, timeout_s: float) -> None:
        """Poll the VM until there is an outcome, and show its events in between."""
        pause = partial(self._show_events, deadline_s)
        pause()
        if self.watch.is_accepted:
            for _ in poll(self._poll, timeout_s=deadline_s - time.monotonic(), pause=pause):
                if self.watch.is_over:
                    break
                if not self.progress.moves and time.monotonic() < deadline_s:
                    # On a terminal the spinner line already shows the reason.
                    self._remark(self.watch.pending_remark())
        if not self.watch.is_over:
            self.watch.on_timeout(timeout_s)
        self._drain_events()

    def _show_events(self, deadline_s: float) -> None:
        """Process messages until the next poll is due, or until they or the deadline end the wait."""
        polled_s = time.monotonic()
        while not self.watch.is_over and (left_s := deadline_s - time.monotonic()) > 0:
            try:
                self._take(self.messages.get(timeout=min(FRAME_S, left_s)))
            except queue.Empty:
                self.progress.tick(self.watch.waiting_for, self.watch.started_s)
            interval_s = CONFIRM_INTERVAL_S if self.watch.needs_poll else POLL_INTERVAL_S
            if self.watch.is_accepted and (self.watch.must_poll or time.monotonic() - polled_s >= interval_s):
                return

    def _drain_events(self) -> None:
        """Wait for the remaining events if a poll saw the outcome first, so that the last steps are shown."""
        until_s = time.monotonic() + LAST_EVENTS_S
        while self.watch.misses_event and (left_s := until_s - time.monotonic()) > 0:
            try:
                self._take(self.messages.get(timeout=left_s))
            except queue.Empty:
                return

    def _take(self, message: _Message) -> None:
        now_s = time.monotonic()
        match message:
            case ServerEvent(data=data):
                self._remark(self.watch.on_reconnect())
                self.progress.steps(self.watch.on_event(data, now_s))
            case _Submitted(error=FormationError() as error):
                self.watch.on_rejected(error)
            case _Submitted():
                self.progress.steps(self.watch.on_accepted(now_s))
            case None:
                self._remark(self.watch.on_reconnect())
            case FormationError() as error:
                self._remark(self.watch.on_disconnect(error, now_s))

    def _poll(self) -> None:
        if self.watch.is_over:
            return
        try:
            self.watch.on_poll(self.client.fetch(GET_VM, self.watch.vm_id, timeout_s=POLL_INTERVAL_S), time.monotonic())
            self._remark(self.watch.on_reconnect())
        except NotFoundError:
            self.watch.on_poll(None, time.monotonic())
        except UnavailableError as error:
            self._remark(self.watch.on_disconnect(error, time.monotonic()))

    def _remark(self, remark: str) -> None:
        if remark:
            self.progress.print_message(remark)


def read_events(
    client: Client,
    query: Mapping[str, str | list[str]],
    stopped: threading.Event,
    *,
    since: str = "",
    since_after_break: str = "",
) -> Iterator[ServerEvent | FormationError | None]:
    """Yield events, reopening the stream at the last cursor whenever it breaks.

    Also yields None each time the stream opens, and the error each time it breaks or fails to open. Ends when `stopped` is set
    or an error is not retryable. An event of kind "" only advances the cursor.

    Args:
      since: the cursor or time to start after; empty for now.
      since_after_break: replaces an empty `since` if the stream breaks before its first event.
    """
    delays = retry_delays()
    while not stopped.is_set():
        resumed = {**query, "follow": "1", **({"since": since} if since else {})}
        try:
            for event in client.events(resumed):
                if stopped.is_set():
                    return
                if event is not None and event.cursor:
                    since = event.cursor
                delays = retry_delays()
                yield event
            yield UnavailableError("the node closed the event stream", hint="check whether it is running: formation status")
        except FormationError as error:
            yield error
            if not error.retryable:
                return
        since = since or since_after_break
        stopped.wait(next(delays))


def _read_events(client: Client, query: dict[str, str], messages: queue.Queue[_Message], stopped: threading.Event) -> None:
    # Replaying all events of one VM is cheap, and the tracker ignores steps that it has already shown.
    for item in read_events(client, query, stopped, since_after_break="0"):
        if not isinstance(item, ServerEvent) or item.kind:
            put_until_stopped(messages, item, stopped)


def put_until_stopped(items: queue.Queue[T], item: T, stopped: threading.Event) -> None:
    """Put an item into a bounded queue, and give up once its reader has stopped."""
    while not stopped.is_set():
        with suppress(queue.Full):
            items.put(item, timeout=1.0)
            return


def _send(client: Client, intent: SignedIntent, messages: queue.Queue[_Message]) -> None:
    try:
        submit_with_retry(client, intent)
    except FormationError as error:
        messages.put(_Submitted(error))
    else:
        messages.put(_Submitted())
