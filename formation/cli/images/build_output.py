"""Displays build output: each Formfile step as it starts, its log lines, and a mark when it ends."""

from __future__ import annotations

import time
from collections.abc import Callable

from formation.cli.actions.progress import Progress
from formation.cli.framework.terminal_text import without_sequences
from formation.client.images.session import ProgressLine
from formation.core.units import MIB

# Without a spinner, a transfer is reported after this many bytes, which is every few seconds.
_REPORT_SIZE_BYTES = 512 * MIB


class BuildLines:
    """Displays one build. Use it inside the `with` block of its `Progress`.

    Args:
      warn: shows the warning that a build belongs to no account.
    """

    def __init__(self, progress: Progress, warn: Callable[[str], None] | None = None) -> None:
        self._progress, self._warn = progress, warn or progress.print_message
        self._step, self._started_s = "", 0.0
        self._transfer, self._transfer_started_s = ProgressLine("", ""), 0.0

    def take(self, line: ProgressLine) -> None:
        """Display the next progress message."""
        if line.step == "bytes":
            self._show_transfer(line)
            return
        if line.step == "log":
            self._progress.print_message(f"  {without_sequences(line.text).expandtabs()}")
            return
        if line.step != "base":
            self.finish()
        if line.step == "unrecorded":
            self._warn(line.text)
        elif line.step != "step":
            self._progress.print_message(str(line))
        elif line.text.endswith(" (cached)"):
            self._progress.step(line.text, 0.0)
        else:
            self._progress.print_message(line.text)
            self._step, self._started_s = line.text, time.monotonic()

    def _show_transfer(self, line: ProgressLine) -> None:
        before_bytes = self._transfer.done_bytes
        if line.text != self._transfer.text or line.done_bytes <= before_bytes:
            before_bytes, self._transfer_started_s = 0, time.monotonic()
        self._transfer = line
        if self._progress.moves:
            self._progress.tick(f"the {line}", self._transfer_started_s)
        elif line.done_bytes // _REPORT_SIZE_BYTES > before_bytes // _REPORT_SIZE_BYTES:
            self._progress.print_message(str(line))

    def finish(self) -> None:
        """Mark the current step as done."""
        if self._step:
            self._progress.step(self._step, time.monotonic() - self._started_s)
            self._step = ""
