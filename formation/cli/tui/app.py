"""Main loop of `formation top`: reads keys and updates, and draws the screen."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from formation.cli.actions.lookup import own_account
from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import printable
from formation.cli.tui.feed import EventReceived, Feed, LogChunk, PollResult, Unreachable, Update
from formation.cli.tui.keys import cbreak, parse_keys
from formation.cli.tui.model import Action, Model, View, VmCommand, press, with_event, with_listing, with_log, with_poll
from formation.cli.tui.render import render
from formation.core.errors import NotFoundError, UsageError

INTERVAL_S_MIN = 0.2
# The header shows the data's age in seconds.
_TICK_S = 1.0
# Batch a burst of events into one redraw. A key press redraws at once.
_PAINT_INTERVAL_S = 0.2
_READ_SIZE_BYTES = 4096
_OPTIONS = {
    "exec": ("-it",),
    "console": (),
    "stop": ("--no-wait",),
    "restart": ("--no-wait",),
    "delete": ("--yes", "--no-wait"),
}
"""Extra options for each `formation vm` subcommand. Changes are not awaited, because the screen shows their result."""
# Success, or accepted and still in progress.
_GOOD_STATUSES = (0, 8)


def run_top(cli: Cli, *, interval_s: float, is_read_only: bool) -> None:
    """Show the cluster until the user quits.

    Raises:
      UsageError: stdin or stdout is not a terminal, or the interval is too short.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError(
            "top needs a terminal", hint="in scripts, use: formation vm list -o json, formation events -f -o jsonl"
        )
    if interval_s < INTERVAL_S_MIN:
        raise UsageError(f"--interval must be at least {INTERVAL_S_MIN} s", hint="for example: --interval 500ms")
    if link := cli.own_client.ssh:
        # ssh may prompt, which it cannot once the TUI has the terminal.
        link.log_in()
    account_id = own_account(cli).get("account", "")
    if account_id:
        # Prompt for the passphrase now, before the TUI takes over the terminal.
        with suppress(NotFoundError, UsageError):
            cli.signer()
    with _wake_pipe() as (wake_fd, wake):
        feed = Feed(
            cli.client, account_id=account_id, interval_s=interval_s, permit_for=partial(cli.permit, "vm.attach"), wake=wake
        )
        top = _Top(feed, Model(host=cli.client.host, is_read_only=is_read_only))
        try:
            feed.start()
            while True:
                with cbreak(sys.stdin.fileno()), _screen(color=cli.out.color_out) as paint:
                    command = top.run(wake_fd, paint)
                if command is None:
                    return
                _run_command(cli, command)
        finally:
            feed.stop()


def _run_command(cli: Cli, command: VmCommand) -> None:
    """Run the `formation vm` command in a subprocess, so that none of its threads can read keys after it ends."""
    where = ("--host", cli.address, *(("--config", str(cli.config)) if cli.config else ()))
    # Ctrl-C must reach only the child. SIG_IGN would not work, because the child would inherit it.
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        status = subprocess.call(
            [sys.executable, "-P", "-m", "formation", "vm", command.verb, *where, *_OPTIONS[command.verb], *command.vm_ids]
        )
    finally:
        signal.signal(signal.SIGINT, before)
    if status not in _GOOD_STATUSES:
        cli.out.remark("Press Enter to return.")
        os.read(sys.stdin.fileno(), _READ_SIZE_BYTES)


class _Top:
    def __init__(self, feed: Feed, model: Model) -> None:
        self._feed = feed
        self._model = model
        self._seen_s: float | None = None

    def run(self, wake_fd: int, paint: Any) -> VmCommand | None:
        """Run until the user quits (returns None) or chooses a VM command."""
        stdin = sys.stdin.fileno()
        self._feed.poll_now(self._model.pane)
        while True:
            if self._seen_s is not None:
                self._model = replace(self._model, age_s=time.monotonic() - self._seen_s)
            paint(self._model)
            readable, _, _ = select.select([stdin, wake_fd], [], [], _TICK_S)
            if stdin in readable:
                data = os.read(stdin, _READ_SIZE_BYTES)
                action = self._apply_keys(parse_keys(data)) if data else Action.QUIT
                if action is not Action.NONE:
                    return self._model.command if action is Action.RUN else None
            if wake_fd in readable:
                select.select([stdin], [], [], 0 if stdin in readable else _PAINT_INTERVAL_S)
                os.read(wake_fd, _READ_SIZE_BYTES)
            for update in self._feed.updates():
                self._apply_update(update)

    def _apply_keys(self, keys: list[str]) -> Action:
        """Apply key presses, and return the action that leaves the screen, if any."""
        for key in keys:
            self._model, action = press(self._model, key)
            if action in (Action.QUIT, Action.RUN):
                return action
            if action is Action.REFRESH:
                self._feed.poll_now(self._model.pane)
            elif action is Action.OPEN_LOGS:
                self._feed.open_log(self._model.log_vm, is_timed=self._model.is_timed)
            elif self._model.view is View.LISTS:
                self._feed.close_log()
        return Action.NONE

    def _apply_update(self, update: Update) -> None:
        match update:
            case PollResult(status=status, nodes=nodes, vms=vms, overview=overview, pane=pane, listing=listing):
                self._seen_s = time.monotonic()
                model = with_listing(self._model, pane, listing)
                self._model = with_poll(model, status=status, nodes=nodes, vms=vms, overview=overview)
            case Unreachable(reason=reason):
                self._model = replace(self._model, error=reason)
            case EventReceived(event=event):
                self._model = with_event(self._model, event)
            case LogChunk(number=number, text=text, note=note) if number == self._feed.log_number:
                self._model = replace(with_log(self._model, text), log_note=note)


@contextmanager
def _screen(*, color: bool) -> Iterator[Any]:
    """Switch to the alternate screen, and yield a function that draws a model on it with rich."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = Console(no_color=not color, highlight=False)
    with Live(console=console, screen=True, auto_refresh=False, vertical_overflow="crop") as live:

        def paint(model: Model) -> None:
            width, height = os.get_terminal_size(sys.stdout.fileno())
            spans = ([(printable(span.text), span.style) for span in line] for line in render(model, width, height))
            lines = [Text.assemble(*line, no_wrap=True, end="") for line in spans]
            live.update(Text("\n").join(lines), refresh=True)

        yield paint


@contextmanager
def _wake_pipe() -> Iterator[tuple[int, Any]]:
    """Yield a file descriptor and a function that makes it readable. A window resize also makes it readable."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def wake(*_: object) -> None:
        try:
            os.write(writer, b"\0")
        except OSError:
            # The pipe is full, so already readable; or the TUI has exited and this thread has not noticed yet.
            pass

    before = signal.signal(signal.SIGWINCH, wake)
    try:
        yield reader, wake
    finally:
        signal.signal(signal.SIGWINCH, before)
        # Leave the writer open: a thread that is still running must not write to a reused descriptor.
        os.close(reader)
