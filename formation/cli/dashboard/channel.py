"""A worker's connection to the node that has started it: JSON lines on standard output, and answers on standard input."""

from __future__ import annotations

import json
import os
import queue
import signal
import sys
import threading
from collections.abc import Mapping, Sequence

from formation.api.dashboard import Beginning, Failure, Question
from formation.apps.engine.progress import AppProgress
from formation.cli.framework.terminal_text import without_sequences
from formation.core.errors import FormationError, InterruptedByUserError

TEXT_LENGTH_MAX = 2000
CONFIRMATION, CANCELLATION = "yes\n", "cancel\n"


class Channel:
    """The process ends when its input does, so it never outlives the node or the browser that it reads for."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._answers: queue.Queue[str] = queue.Queue(maxsize=1)
        self._waiting = ""
        threading.Thread(target=self._read_answers, daemon=True).start()

    def send(self, message: Mapping[str, object]) -> None:
        """Write a message. Any thread may call this."""
        with self._lock:
            print(json.dumps(message), flush=True)

    def report(self, progress: AppProgress) -> None:
        """Pass on an operation's progress, without the repetitions of a wait."""
        text = shortened(str(progress))
        if progress.kind == "waiting" and text == self._waiting:
            return
        self._waiting = text if progress.kind == "waiting" else ""
        self.send({"step": {"kind": progress.kind, "text": text}})

    def warn(self, text: str) -> None:
        """Report something that does not stop the action."""
        self.report(AppProgress("warning", "", text))

    def confirm(self, title: str, *, verb: str, plan: Sequence[str] = (), cautions: Sequence[str] = ()) -> None:
        """Ask the owner, and raise `InterruptedByUserError` unless the answer is yes."""
        self.send({"question": Question(title=title, plan=list(plan), cautions=list(cautions), verb=verb)})
        if self._answers.get() != CONFIRMATION:
            raise InterruptedByUserError("cancelled; nothing was changed", hint="")

    def hand_over(self, confirmed: Sequence[str]) -> None:
        """Have the node continue a recovery after its restart, which ends this process."""
        self.send({"handover": list(confirmed)})
        self._answers.get()

    def begin(self, beginning: Beginning) -> None:
        """Have the node store how to finish the action, in case it restarts."""
        self.send({"beginning": beginning})
        self._answers.get()

    def failure(self, error: FormationError) -> Failure:
        """Return an error as the page shows it."""
        return Failure(code=error.code, message=error.message, hint=error.hint)

    def _read_answers(self) -> None:
        for line in sys.stdin:
            if line == CANCELLATION:
                # The action then ends as its command does at Ctrl-C.
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            else:
                self._answers.put(line)
        os._exit(1)


def shortened(text: str) -> str:
    """Return the text of a guest or a build without terminal sequences, and at a length that a page can show."""
    return without_sequences(text[:TEXT_LENGTH_MAX]).expandtabs() + ("… [cut]" if len(text) > TEXT_LENGTH_MAX else "")
