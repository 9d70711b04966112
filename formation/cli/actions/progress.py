"""Progress on stderr: one line per step, as text or JSON, with a spinner below it on a terminal."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TextIO

from formation.cli.actions.tracker import Step
from formation.cli.framework.encoding import is_utf8
from formation.cli.framework.output import Printer, paint, printable, to_json_line
from formation.core.units import format_duration

if TYPE_CHECKING:
    from rich.live import Live

# Ten frames per second look smooth and are cheap.
FRAME_S = 0.1


class Progress:
    """Reports progress. Use it as a context manager, which removes the spinner on exit."""

    def __init__(self, out: Printer, *, stream: TextIO | None = None) -> None:
        """Follow the options of `out`: print nothing with -q, and by default show a spinner only on a terminal."""
        self._stream = stream or sys.stderr
        self._silent = out.quiet
        self._color = out.color_err
        self._is_json = out.progress == "json"
        is_watched = self._stream.isatty() and os.environ.get("TERM") != "dumb"
        self.moves = not out.quiet and (is_watched if out.progress == "auto" else out.progress == "tty")
        """Whether `tick` draws anything."""
        self._live: Live | None = None

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def step(self, text: str, elapsed_s: float, *, is_bad: bool = False) -> None:
        """Report a finished step."""
        mark = paint("✘", "red", color=self._color) if is_bad else paint("✔", "green", color=self._color)
        elapsed = paint(f"{format_duration(elapsed_s):>7}", "dim", color=self._color)
        self._write(f"{mark} {elapsed}  {printable(text)}", step=text, ok=not is_bad, elapsed_ms=round(elapsed_s * 1000))

    def steps(self, steps: Iterable[Step]) -> None:
        """Report several finished steps."""
        for step in steps:
            self.step(step.text, step.elapsed_s, is_bad=step.is_bad)

    def print_message(self, text: str) -> None:
        """Print a message between steps."""
        self._write(f"  {printable(text)}", remark=text)

    def _write(self, line: str, **fields: object) -> None:
        if not self._silent:
            self.clear()
            self._stream.write((to_json_line(fields) if self._is_json else line) + "\n")
            self._stream.flush()

    def tick(self, text: str, started_s: float) -> None:
        """Redraw the spinner line. `text` names what is awaited; `started_s` is on the monotonic clock."""
        if not self.moves:
            return
        from rich.console import Console
        from rich.live import Live
        from rich.spinner import Spinner
        from rich.text import Text

        if self._live is None:
            # The environment is hidden from rich, because `--progress tty` overrides TERM=dumb.
            console = Console(file=self._stream, force_terminal=True, color_system=None, _environ={})
            self._live = Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False)
            self._live.start()
            # Otherwise a command that is killed would leave the cursor hidden.
            console.show_cursor()
        now_s = time.monotonic()
        spinner = Spinner("dots" if is_utf8(self._stream) else "line")
        frame = spinner.frames[int(now_s / FRAME_S) % len(spinner.frames)]
        line = Text(f"{frame} {format_duration(now_s - started_s):>7}  waiting for {printable(text)}")
        line.truncate(self._live.console.width - 1, overflow="crop")
        self._live.update(line, refresh=True)

    def ticker(self) -> Callable[[str], None]:
        """Return a function like `tick` for a series of waits. An empty text ends one."""
        started_s: float | None = None

        def tick(text: str) -> None:
            nonlocal started_s
            if text:
                self.tick(text, started_s := started_s or time.monotonic())
            else:
                started_s = None
                self.clear()

        return tick

    def clear(self) -> None:
        """Remove the spinner line."""
        if self._live is not None:
            self._live.stop()
            self._live = None
