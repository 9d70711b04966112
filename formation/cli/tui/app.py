"""`formation top` in a terminal: keys and news in, screens out."""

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
from typing import TYPE_CHECKING, Any

from formation.cli.image_find import own_account
from formation.cli.tui.feed import Feed, Happened, Logged, Looked, News, Unreachable
from formation.cli.tui.keys import cbreak, parse_keys
from formation.cli.tui.model import Action, Model, Order, View, press, with_event, with_listing, with_log, with_news
from formation.cli.tui.render import Line, render
from formation.cli.wish import make_permit
from formation.core.errors import NotFoundError, UsageError

if TYPE_CHECKING:
    from formation.cli.context import Cli

INTERVAL_S_MIN = 0.2
# The age in the header counts seconds.
_TICK_S = 1.0
# A burst of events is one paint; a key does not wait for it.
_PAINT_INTERVAL_S = 0.2
_READ_SIZE_BYTES = 4096
_OPTIONS = {
    "exec": ("-it",),
    "console": (),
    "stop": ("--no-wait",),
    "restart": ("--no-wait",),
    "delete": ("--yes", "--no-wait"),
}
"""Of each verb; the screen itself shows what comes of a wish."""
# Done, or accepted.
_GOOD_STATUSES = (0, 8)


def run_top(cli: Cli, *, interval_s: float, is_read_only: bool) -> None:
    """Show the network until the user leaves.

    Raises:
      UsageError: not on a terminal.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError("top needs a terminal", hint="for programs: formation vm list -o json, formation events -f -o jsonl")
    if interval_s < INTERVAL_S_MIN:
        raise UsageError(f"--interval: shorter than {INTERVAL_S_MIN} s", hint="give 500ms or more")
    account_id = own_account(cli).get("account", "")
    if account_id:
        # A passphrase is asked for now: later, the screen and the keys are taken.
        with suppress(NotFoundError, UsageError):
            cli.signer()
    with _wake_pipe() as (wake_fd, wake):
        feed = Feed(cli.client, account_id=account_id, interval_s=interval_s, permit_for=partial(make_permit, cli), wake=wake)
        top = _Top(feed, Model(host=cli.client.host, is_read_only=is_read_only))
        try:
            feed.start()
            while True:
                with cbreak(sys.stdin.fileno()), _screen(color=cli.out.color_out) as paint:
                    order = top.run(wake_fd, paint)
                if order is None:
                    return
                _carry_out(cli, order)
        finally:
            feed.stop()


def _carry_out(cli: Cli, order: Order) -> None:
    """By the command that a person would type, in a process of its own, so that nothing of it reads keys later."""
    where = ("--host", cli.address, *(("--config", str(cli.config)) if cli.config else ()))
    # Ctrl-C is for it alone. Not by SIG_IGN, which it would inherit.
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        status = subprocess.call(
            [sys.executable, "-P", "-m", "formation", "vm", order.verb, *where, *_OPTIONS[order.verb], *order.vm_ids]
        )
    finally:
        signal.signal(signal.SIGINT, before)
    if status not in _GOOD_STATUSES:
        cli.out.remark("Enter goes back.")
        os.read(sys.stdin.fileno(), _READ_SIZE_BYTES)


class _Top:
    def __init__(self, feed: Feed, model: Model) -> None:
        self._feed = feed
        self._model = model
        self._seen_s: float | None = None

    def run(self, wake_fd: int, paint: Any) -> Order | None:
        """Until the user leaves, or gives an order."""
        stdin = sys.stdin.fileno()
        self._feed.look_now(self._model.pane)
        while True:
            self._show(paint)
            readable, _, _ = select.select([stdin, wake_fd], [], [], _TICK_S)
            if stdin in readable:
                data = os.read(stdin, _READ_SIZE_BYTES)
                action = self._take_keys(parse_keys(data)) if data else Action.QUIT
                if action is not Action.NONE:
                    return self._model.order if action is Action.RUN else None
            if wake_fd in readable:
                select.select([stdin], [], [], 0 if stdin in readable else _PAINT_INTERVAL_S)
                os.read(wake_fd, _READ_SIZE_BYTES)
            for news in self._feed.news():
                self._take_news(news)

    def _take_keys(self, keys: list[str]) -> Action:
        """Gives what ends the screen, if anything does."""
        for key in keys:
            self._model, action = press(self._model, key)
            if action in (Action.QUIT, Action.RUN):
                return action
            if action is Action.REFRESH:
                self._feed.look_now(self._model.pane)
            elif action is Action.OPEN_LOGS:
                self._feed.open_log(self._model.log_vm, is_timed=self._model.is_timed)
            elif self._model.view is View.LISTS:
                self._feed.close_log()
        return Action.NONE

    def _take_news(self, news: News) -> None:
        match news:
            case Looked(status=status, nodes=nodes, vms=vms, pane=pane, listing=listing):
                self._seen_s = time.monotonic()
                self._model = with_news(with_listing(self._model, pane, listing), status=status, nodes=nodes, vms=vms)
            case Unreachable(reason=reason):
                self._model = replace(self._model, error=reason)
            case Happened(event=event):
                self._model = with_event(self._model, event)
            case Logged(number=number, text=text, note=note) if number == self._feed.log_number:
                self._model = replace(with_log(self._model, text), log_note=note)

    def _show(self, paint: Any) -> None:
        if self._seen_s is not None:
            self._model = replace(self._model, age_s=time.monotonic() - self._seen_s)
        paint(self._model)


@contextmanager
def _screen(*, color: bool) -> Iterator[Any]:
    """The alternate screen, painted by rich; the old one comes back at the end."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = Console(no_color=not color, highlight=False)
    with Live(console=console, screen=True, auto_refresh=False, vertical_overflow="crop") as live:

        def paint(model: Model) -> None:
            width, height = os.get_terminal_size(sys.stdout.fileno())
            lines = [_text(Text, line) for line in render(model, width, height)]
            live.update(Text("\n").join(lines), refresh=True)

        yield paint


def _text(text_class: Any, line: Line) -> Any:
    return text_class.assemble(*[(span.text, span.style) for span in line], no_wrap=True, end="")


@contextmanager
def _wake_pipe() -> Iterator[tuple[int, Any]]:
    """A descriptor that becomes readable on news and when the window's size changes."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def wake(*_: object) -> None:
        try:
            os.write(writer, b"\0")
        except OSError:
            # Full: it is readable already. Closed: the screen is gone, and a last thread does not know yet.
            pass

    before = signal.signal(signal.SIGWINCH, wake)
    try:
        yield reader, wake
    finally:
        signal.signal(signal.SIGWINCH, before)
        # The writer stays open: a thread that still runs must not write into a descriptor that is someone else's by now.
        os.close(reader)
