"""Runs the pieces that a record lacks, one at a time, and records each result as soon as it is known."""

from __future__ import annotations

import json
import math
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from formation.core.errors import HostError
from formation.core.units import format_duration
from tests.qualify.processes import busy_core_count, end_marked, marked
from tests.qualify.record import Failed, Finished, Planned, Record, Spent
from tests.qualify.workspace import Workspace
from tests.runner.progress import REASON_LENGTH_MAX

OUT = "{out}"
"""In a command, this stands for a new directory beside its log."""
# It lies in the tree, because another Debian sees nothing else.
REPORT_FILE = "dist/report.jsonl"
POLL_S = 0.1
# A kill loses at most this much of the recorded time.
SPENT_INTERVAL_S = 60.0
# nox waits 40 s after Ctrl-C.
CLEAN_UP_S = 25.0
# A piece hangs if it takes this many times as long as expected.
HANG_FACTOR = 6
# pytest needs a minute to collect the tests.
PYTEST_START_S = 120.0
BUSY_CORE_COUNT_MAX, IDLE_SAMPLE_S, IDLE_SAMPLE_COUNT_MAX = 0.5, 5.0, 12

say = partial(print, flush=True)


@dataclass(frozen=True, kw_only=True)
class Piece:
    name: str
    command: tuple[str, ...]
    expected_s: float
    is_pytest: bool = False
    """It continues with the test files that have not finished. Any other piece starts again."""
    is_in_source: bool = False
    needs_idle_cores: bool = False
    passed_count: int = 1
    failure: str = ""
    """A pattern for a line of output that is a failure, even if the piece is then interrupted. Its first group is the name."""
    proof: str = ""
    """A pattern for a line that the output must have, because the exit status does not show that the work was done."""
    lacks: Callable[[], str] = str
    """Returns why this machine cannot run the piece, or nothing."""


class Runner:
    def __init__(self, record: Record, workspace: Workspace, *, deadline_s: float = math.inf) -> None:
        self.record, self.workspace = record, workspace
        self._deadline_s = deadline_s

    def stop(self, *_: object) -> None:
        self._deadline_s = -math.inf

    @property
    def remaining_s(self) -> float:
        return self._deadline_s - time.monotonic()

    def run(self, stages: Mapping[str, Sequence[Piece]], chosen: Sequence[str]) -> None:
        plan = {stage: {piece.name: piece.expected_s for piece in pieces} for stage, pieces in stages.items()}
        if plan != self.record.stages:
            self.record.append(Planned(stages=plan))
        self.workspace.verify()
        for stage, piece in [(name, each) for name in chosen for each in stages[name]]:
            if self.remaining_s <= 0:
                return
            if (stage, piece.name) in self.record.finished:
                continue
            if reason := piece.lacks():
                self.record.append(
                    Finished(stage=stage, piece=piece.name, unit=piece.name, log="", skipped={piece.name: reason})
                )
            elif obstacle := self._obstacle_to(piece):
                say(f"{stage}: {piece.name} is left for a later run: {obstacle}")
            else:
                Attempt(self, stage, piece).run()

    def _obstacle_to(self, piece: Piece) -> str:
        needed_s = min(PYTEST_START_S, piece.expected_s) if piece.is_pytest else piece.expected_s
        if needed_s > self.remaining_s:
            return f"it needs {format_duration(needed_s)} at a stretch"
        samples = (busy_core_count(IDLE_SAMPLE_S) for _ in range(IDLE_SAMPLE_COUNT_MAX) if self.remaining_s > 0)
        if piece.needs_idle_cores and all(count > BUSY_CORE_COUNT_MAX for count in samples):
            return "it needs idle cores, and other programs are using them"
        return ""


class Attempt:
    def __init__(self, runner: Runner, stage: str, piece: Piece) -> None:
        self._runner, self._record, self._workspace = runner, runner.record, runner.workspace
        self._stage, self._piece = stage, piece
        stem = f"logs/{stage}/{re.sub(r'[^a-z0-9]+', '-', piece.name)}"
        used = {entry.log for entry in self._record.spent}
        self._log = next(log for number in range(1, len(used) + 2) if (log := f"{stem}.{number}.log") not in used)
        self._place = {"stage": stage, "piece": piece.name, "log": self._log}
        self._noted_s = time.monotonic()
        self._has_proof = not (piece.proof or piece.is_pytest)
        self._last_line = ""

    def run(self) -> None:
        log, report = self._record.directory / self._log, self._workspace.tree / REPORT_FILE
        say(f"{time.strftime('%H:%M')} {self._stage}: {self._piece.name}, see {log}")
        self._note_time()
        log.parent.mkdir(parents=True, exist_ok=True)
        log.write_bytes(b"")
        report.write_bytes(b"")
        command = marked(self._workspace.path, *self._command(out=log.with_suffix("")))
        cwd = self._workspace.source if self._piece.is_in_source else self._workspace.tree
        env = self._workspace.env | {"PYTHONUNBUFFERED": "1"} if self._piece.failure else self._workspace.env
        with log.open("ab") as output, log.open("rb") as lines, report.open("rb") as results:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            # In its own session, the piece gets no Ctrl-C until its results are no longer read.
            process = subprocess.Popen(command, cwd=cwd, env=env, start_new_session=True, **streams)
            try:
                has_ended = self._follow(process, lines, results)
            finally:
                self._end(process, output)
                self._note_time()
        try:
            self._workspace.verify()
        except HostError as error:
            self._fail(error.message)
            raise
        if has_ended:
            self._conclude(process.returncode)

    def _command(self, *, out: Path) -> list[str]:
        command = [word.replace(OUT, str(out)) for word in self._piece.command]
        if self._piece.is_pytest:
            done = (f"--ignore={unit.unit}" for unit in self._record.units_of(self._stage))
            command += ("-p", "tests.qualify.reporter", f"--report={REPORT_FILE}", *done)
        return command

    def _follow(self, process: subprocess.Popen[bytes], lines: BinaryIO, results: BinaryIO) -> bool:
        """Record results until the process ends or hangs. Return False if the run is interrupted first."""
        limit_s = self._piece.expected_s * HANG_FACTOR
        deadline_s = time.monotonic() + limit_s
        while True:
            has_ended = process.poll() is not None
            # A shutdown signals the piece too, and its end is then no failure.
            if self._runner.remaining_s <= 0:
                return False
            for line in _new_lines(lines):
                self._read_output(line)
            for line in _new_lines(results):
                self._read_result(**json.loads(line))
            if has_ended:
                return True
            if time.monotonic() > deadline_s:
                self._fail(f"it did not end within {format_duration(limit_s)}")
                return True
            if time.monotonic() - self._noted_s > SPENT_INTERVAL_S:
                self._note_time()
            time.sleep(POLL_S)

    def _read_output(self, line: str) -> None:
        self._last_line = line or self._last_line
        if self._piece.proof and re.search(self._piece.proof, line):
            self._has_proof = True
        if self._piece.failure and (found := re.search(self._piece.failure, line)):
            self._fail(line[found.end() :].strip(), name=" ".join(found[1].split()))

    def _read_result(self, *, kind: str, **fields) -> None:
        if kind == "failed":
            self._fail(**fields)
        elif kind == "finished":
            self._record.append(Finished(**self._place, **fields))
        else:
            self._has_proof = True

    def _end(self, process: subprocess.Popen[bytes], log: BinaryIO) -> None:
        if process.poll() is None:
            log.write(b"\n--- interrupted: no failure below this line counts\n")
            log.flush()
            os.killpg(process.pid, signal.SIGINT)
            try:
                process.wait(CLEAN_UP_S)
            except subprocess.TimeoutExpired:
                process.kill()
        end_marked(self._workspace.path)
        process.wait()

    def _conclude(self, status: int) -> None:
        piece = self._piece
        if piece.is_pytest and not self._has_proof:
            # The next run continues with the remaining files.
            self._fail(f"pytest ended early with status {status}: {self._last_line}")
            return
        if piece.is_pytest and status == 5:
            status = 0 if self._record.units_of(self._stage) else status
        if not self._failure_count() and (status or not self._has_proof):
            self._fail(f"exit status {status}: {self._last_line}" if status else f"its output lacks /{piece.proof}/")
        passed_count = 0 if piece.is_pytest else max(0, piece.passed_count - self._failure_count()) * self._has_proof
        self._record.append(Finished(**self._place, unit=piece.name, passed_count=passed_count))

    def _failure_count(self) -> int:
        return sum(failure.log == self._log for failure in self._record.failures)

    def _fail(self, reason: str, *, name: str = "", unit: str = "") -> None:
        name, reason = name or f"{self._stage}: {self._piece.name}", reason[:REASON_LENGTH_MAX]
        self._record.append(Failed(**self._place, unit=unit or self._piece.name, name=name, reason=reason))
        say(f"FAILED: {name}: {reason}")

    def _note_time(self) -> None:
        before_s, self._noted_s = self._noted_s, time.monotonic()
        self._record.append(Spent(**self._place, duration_s=round(self._noted_s - before_s, 1)))


def _new_lines(file: BinaryIO) -> Iterator[str]:
    """Read the whole lines that were appended since the last call."""
    whole, newline, rest = file.read().rpartition(b"\n")
    file.seek(-len(rest), os.SEEK_CUR)
    return (line.decode(errors="replace").strip() for line in (whole + newline).splitlines())
