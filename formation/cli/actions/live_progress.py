"""Displays the progress of a change to an app."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import without_sequences
from formation.core.errors import InterruptedByUserError
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.apps.engine.progress import AppProgress, OnProgress

# Without a spinner, a wait that says the same is repeated this often, so that a CI log shows signs of life.
_REMINDER_S = 30.0


@contextmanager
def live_progress(cli: Cli, name: str, *, changes_app: bool = True) -> Iterator[OnProgress]:
    """Yield a callback that displays a deployment's progress."""
    from formation.cli.actions.progress import Progress

    shown_s = time.monotonic()

    def show(report: AppProgress) -> None:
        nonlocal shown_s
        now_s = time.monotonic()
        if report.kind == "waiting":
            progress.tick(report.text, now_s - report.elapsed_s)
            if progress.moves or now_s - shown_s < _REMINDER_S:
                return
            progress.print_message(f"waiting for {report.text}")
        elif report.kind in ("done", "failed"):
            progress.step(str(report), report.elapsed_s, is_bad=report.kind == "failed")
        elif report.kind == "warning":
            progress.clear()
            cli.out.warn(str(report))
        else:
            progress.print_message(without_sequences(str(report)).expandtabs())
        shown_s = now_s

    with Progress(cli.out) as progress:
        try:
            yield show
        except KeyboardInterrupt:
            if not changes_app:
                raise
            raise InterruptedByUserError(
                f"interrupted; {own_name(name)} may be partly changed", hint="run the command again to resume"
            ) from None
