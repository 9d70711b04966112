"""Runs restic 0.14 or later on a repository's files."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

from formation.backup.folders.files import Draft, Files
from formation.backup.folders.rest import RestServer
from formation.core.errors import DecodeError, HostError
from formation.core.linux.packages import find_program, install_hint

ROOT = "/share"
"""The path of the folder in each snapshot."""
# A line has at most a few escaped paths.
LINE_SIZE_MAX_BYTES = 128 * 1024
ERROR_LINE_COUNT_MAX = 20_000
_CAUSE_LENGTH_MAX = 300
# Each holds a pack in memory and in a temporary file.
_CONNECTION_COUNT = 2
_DAMAGE = re.compile(
    r"not found in (the )?(repository|index)|blob .* not found|unknown blob|verification failed|nonce is invalid|invalid data"
    r"|wrong data|invalid hash|decrypting|no matching ID|not contained in the index|unexpected EOF|integrity check failed"
    # From 0.17 to 0.18.1, a lost directory listing makes `ls` panic in this function.
    r"|restic/internal/walker\.walk\(",
    re.IGNORECASE,
)
# Version 0.14 prints a stack trace after most errors.
_TRACE = re.compile(r"\t|(github\.com/|golang\.org/|runtime\.|main\.)\S*$")


def find_restic() -> str:
    """Return the program's real path, or raise `HostError`."""
    if (program := find_program("restic")) is None:
        raise HostError("restic is not installed, and backups of host folders need it", hint=install_hint("restic"))
    return os.path.realpath(program)


def is_damage(line: str) -> bool:
    """Whether an error of restic means that stored data is lost."""
    return _DAMAGE.search(line) is not None


@dataclass(frozen=True, slots=True)
class Outcome:
    """How restic has ended."""

    status: int
    errors: tuple[str, ...]
    """The last lines of its standard error."""
    ignored_count: int = 0

    def check(self) -> None:
        """Raise `DecodeError` if it failed because of damage, and `HostError` for another cause."""
        if self.status == 0:
            return
        if line := next(filter(is_damage, self.errors), ""):
            raise DecodeError(f"its backup is damaged: {line[-_CAUSE_LENGTH_MAX:]}", hint="formation backup target check")
        cause = " ".join(self.errors[-3:])[-_CAUSE_LENGTH_MAX:] or f"it ended with status {self.status}"
        raise HostError(f"restic failed: {cause}", hint="check free space and memory, and that restic is version 0.14 or later")


@dataclass(frozen=True, slots=True, kw_only=True)
class Restic:
    """The program and a repository."""

    files: Files
    password: str = field(repr=False)
    program: str = field(default_factory=find_restic)
    cache: Path | None = None
    """The directory for restic's cache of metadata, and for its temporary files."""
    is_sandboxed: bool = False
    """Whether it ends with the caller anyway."""

    def run(
        self,
        *arguments: str,
        on_line: Callable[[bytes], None] = lambda _: None,
        ignored: re.Pattern[str] | None = None,
        stdin: int = subprocess.PIPE,
        stdout: int = subprocess.PIPE,
    ) -> Outcome:
        """Run a command, and pass on each line of its output, unless `stdout` takes that.

        Args:
          ignored: error lines that match are only counted.

        Raises:
          FormationError: `files` has failed, or restic cannot be started.
        """
        errors, ignored_count = deque[str](maxlen=ERROR_LINE_COUNT_MAX), 0

        def collect(stream: IO[bytes]) -> None:
            nonlocal ignored_count
            while data := stream.readline(LINE_SIZE_MAX_BYTES):
                line = os.fsdecode(data).rstrip("\n")
                if ignored is not None and ignored.fullmatch(line):
                    ignored_count += 1
                elif line and not _TRACE.match(line):
                    errors.append(line.replace(server.password, "…"))

        try:
            with closing(RestServer(self.files)) as server, self._start(server.url, arguments, stdin, stdout) as process:
                server.start(on_failure=process.kill)
                reader = threading.Thread(target=collect, args=(process.stderr,), name="restic", daemon=True)
                reader.start()
                try:
                    while line := process.stdout and process.stdout.readline(LINE_SIZE_MAX_BYTES):
                        on_line(line)
                    process.wait()
                finally:
                    process.kill()
                    reader.join()
        except OSError as exc:
            raise HostError(f"cannot run restic: {exc}", hint="formation doctor") from exc
        if server.failure is not None:
            raise server.failure
        return Outcome(process.returncode, tuple(errors), ignored_count)

    def draft(self, *arguments: str) -> Draft:
        """Run a command without changing the repository, and return what it would become."""
        draft = Draft(self.files)
        replace(self, files=draft).run(*arguments).check()
        return draft

    def reindexed(self) -> Draft:
        """Return the repository with an index that matches its packs."""
        # Version 0.16 has renamed the command, but accepts this name.
        return replace(self, cache=None).draft("rebuild-index")

    def _start(self, url: str, arguments: tuple[str, ...], stdin: int, stdout: int) -> subprocess.Popen[bytes]:
        # Less garbage is worth some time on a small machine.
        env = {"RESTIC_REPOSITORY": url, "RESTIC_PASSWORD": self.password, "RESTIC_PROGRESS_FPS": "1", "GOGC": "50"}
        if self.cache is not None:
            env |= {"RESTIC_CACHE_DIR": str(self.cache), "TMPDIR": str(self.cache)}
        guard = () if self.is_sandboxed or sys.platform != "linux" else ("setpriv", "--pdeathsig=KILL")
        options = (f"--option=rest.connections={_CONNECTION_COUNT}", "--no-cache" if self.cache is None else "--cleanup-cache")
        command = (*guard, self.program, *options, *arguments)
        return subprocess.Popen(command, env=env, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE)
