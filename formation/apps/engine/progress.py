"""The progress of a deployment, as its caller receives it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

from formation.core.own_names import APP_VM_SERVICE

if TYPE_CHECKING:
    from formation.client.images.session import OnLine, ProgressLine

Kind = Literal["done", "failed", "waiting", "output", "note", "warning"]


@dataclass(frozen=True, slots=True)
class AppProgress:
    """One report. Its text may come from a guest or a build, so escape it for a terminal."""

    kind: Kind
    """`waiting` repeats several times a second with all that is awaited. `output` is a line of a build."""
    service: str
    """Empty if it concerns the whole app."""
    text: str
    elapsed_s: float = 0.0

    def __str__(self) -> str:
        names = self.service.split()
        if names[-1:] == [APP_VM_SERVICE]:
            # No Compose file has that name, and most reports name the VM themselves.
            names[-1:] = [] if "VM" in self.text else ["VM"]
        return f"{' '.join(names)}: {self.text}" if names else self.text


OnProgress = Callable[[AppProgress], None]


class Reporter:
    """Passes reports to a callback, if there is one."""

    def __init__(self, on_progress: OnProgress | None) -> None:
        self._on_progress = on_progress

    def __call__(self, kind: Kind, service: str, text: str, *, since_s: float | None = None) -> None:
        """Report something that began at the monotonic time `since_s`."""
        self.forward(AppProgress(kind, service, text, 0.0 if since_s is None else time.monotonic() - since_s))

    def forward(self, progress: AppProgress) -> None:
        """Pass on another reporter's report."""
        if self._on_progress is not None:
            self._on_progress(progress)

    def about(self, app: str) -> Reporter:
        """Return a reporter for one of several apps, which puts that app's name first."""
        return Reporter(lambda each: self.forward(replace(each, service=f"{app} {each.service}".rstrip())))

    @contextmanager
    def task(self, service: str, done: str, *, awaited: str = "", shows_commands: bool = False) -> Iterator[OnLine]:
        """Yield a callback for a task's output, and report `done` if the block succeeds.

        Args:
          awaited: names the task while its routine output only shows how far it is.
          shows_commands: the commands of a build, and their output, are not routine.
        """
        started_s = time.monotonic()

        def on_line(line: ProgressLine) -> None:
            is_warning = line.step in ("warning", "unrecorded") or line.text.startswith("warning")
            if line.step == "note":
                self("note", service, line.text)
            elif is_warning or (shows_commands and line.step in ("builder", "step", "log")):
                self("output", service, str(line), since_s=started_s)
            else:
                self("waiting", "", f"{awaited} ({line})", since_s=started_s)

        yield on_line
        self("done", service, done, since_s=started_s)
