"""The directory in which a wheel arrives, and in which the latest command leaves its output and result.

The command restarts the node, so the node cannot wait for it. Its runner holds a lock on the directory for as long as it lives,
by which any later node tells a command that is running from one that a crash or a power cut has ended.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from formation.api.upgrade import WHEEL_SIZE_MAX_BYTES, UpgradeRun
from formation.core.errors import ConflictError, DeniedError, HostError, UsageError
from formation.core.files.atomic_write import disk_errors
from formation.core.files.formats import DamagedFileError, read_file
from formation.node.features.upgrade import runner
from formation.packaging.installation import try_lock
from formation.packaging.manager import run, service_of

DIRECTORY_NAME = "remote-upgrade"
_UPLOAD_NAME, _WHEEL_NAME = "upload", "formation.whl"
# The runner only has to start and fork.
START_TIMEOUT_S = 20.0
_AGAIN_HINT = "run the command again"


class Runs:
    """All methods block, and raise HostError if the disk fails. The caller must not call two at once."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._upload = directory, directory / _UPLOAD_NAME

    def receive(self, data: bytes, *, offset: int) -> None:
        """Store the next piece of a wheel, or begin a new wheel at offset 0. Raises UsageError or ConflictError."""
        if offset + len(data) > WHEEL_SIZE_MAX_BYTES:
            raise UsageError(f"the wheel is larger than {WHEEL_SIZE_MAX_BYTES} bytes", hint="use a wheel of Formation")
        with disk_errors(self._upload):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            with open(self._upload, "ab" if offset else "wb", opener=_open_private) as file:
                if file.tell() != offset:
                    raise ConflictError("a piece of the wheel is missing, or another upload has begun", hint=_AGAIN_HINT)
                file.write(data)

    def accept(self, digest: str) -> Path:
        """Return the complete wheel, which replaces any earlier one. Raises DeniedError unless it has this digest."""
        with disk_errors(self._upload):
            with self._upload.open("rb") as file:
                found = hashlib.file_digest(file, "sha256").hexdigest()
            if found != digest:
                self._upload.unlink()
                raise DeniedError("the wheel that has arrived is not the one that was signed", hint=_AGAIN_HINT)
            return self._upload.replace(self._directory / _WHEEL_NAME)

    def start(self, run_id: str, command: Sequence[str]) -> None:
        """Start a command that outlives this process and its systemd unit."""
        with disk_errors(self._directory):
            self._directory.mkdir(mode=0o700, exist_ok=True)
        prefix, environment = _scope()
        program = (sys.executable, "-P", "-m", runner.__name__, str(self._directory), run_id)
        with self._locked() as lock_fd:
            assert lock_fd is not None
            try:
                done = subprocess.run(
                    (*prefix, *program, *command),
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    errors="replace",
                    env=environment,
                    pass_fds=(lock_fd,),
                    start_new_session=True,
                    timeout=START_TIMEOUT_S,
                    check=False,
                )
            except (OSError, subprocess.TimeoutExpired) as exc:
                raise HostError(f"cannot start the upgrade: {exc}", hint=runner.THERE_HINT) from exc
        if done.returncode:
            cause = done.stderr.strip().rpartition("\n")[2][: runner.LINE_LENGTH_MAX]
            raise HostError(f"cannot start the upgrade: {cause}", hint=runner.THERE_HINT)

    def is_running(self) -> bool:
        """Whether a command is running."""
        if not self._directory.exists():
            return False
        with self._locked() as lock_fd:
            return lock_fd is None

    def latest(self) -> UpgradeRun | None:
        """Return the latest command's output and result; None if there has been none."""
        # A runner writes its result before it releases the lock.
        is_running = self.is_running()
        try:
            latest = read_file(self._directory / runner.FILE_NAME, UpgradeRun, fix="")
        except DamagedFileError:
            # The next command replaces it.
            return None
        if latest is not None and is_running:
            latest["state"] = "running"
        elif latest is not None and latest["state"] == "running":
            latest["state"] = "failed"
            message = "the upgrade left no result, as after a power cut or on a full disk"
            latest["error"] = {"code": HostError.code, "message": message, "hint": runner.THERE_HINT}
        return latest

    @contextmanager
    def _locked(self) -> Iterator[int | None]:
        """Yield the descriptor that holds the lock; None if a runner holds it."""
        with disk_errors(self._directory):
            descriptor = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield descriptor if try_lock(descriptor, fcntl.LOCK_EX) else None
        finally:
            os.close(descriptor)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _scope() -> tuple[tuple[str, ...], dict[str, str] | None]:
    """Return the prefix and the environment that move a command out of this process's service, if it has one."""
    if (service := service_of(os.getpid())) is None:
        return (), None
    manager, _ = service
    prefix = ("systemd-run", *manager.options, "--scope", "--quiet", "--collect", "--description=Formation upgrade", "--")
    try:
        run(*prefix, "true", timeout_s=START_TIMEOUT_S, env=manager.environment)
    except HostError:
        # A user's scope needs the session bus, which a server may lack. Our unit ends only its main process.
        return (), None
    return prefix, manager.environment
