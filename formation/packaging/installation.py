"""The directory with the versions of Formation that one user's node can run.

    formation           the launcher, which the service runs
    versions/NAME/      a virtual environment with one version; it never changes once it has `version.json`
    current, previous   links to the version in use, and to the one that `--undo` returns to
    candidate           a link to the version that is being checked; it counts only while `lock` is held
    origin              a link to the environment that the installation was made from, whose `formation` runs `current`
    origin.json         the clone of that environment, and the digest of its code at the last upgrade
    last-upgrade.json   the record of the latest switch

Replacing `current` is the only step that makes a version permanent. It comes after all checks, so nothing has to run after a
power cut for the old version to return.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from formation.core.errors import ConflictError
from formation.core.files.atomic_write import holds, replace_durably, sync_directory
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.files.os_errors import host_errors
from formation.packaging.location import CURRENT, LAUNCHER, MODULE_ARGUMENTS, ORIGIN, UPGRADE_MARK, installation_root

PREVIOUS, CANDIDATE = "previous", "candidate"
VERSION_FILE = "version.json"
LOCK_FILE = "requirements.lock"
"""Each clone has it."""
# Other users run the node's workers, and the commands of its operators.
UMASK = 0o022
WRITE_HINT = "check the free space, and the directory's owner"
# An interrupted installation leaves nothing but this name to tell its directory from one of the user's.
_COPY_NAME = re.compile(r"[0-9][0-9a-z.+]*-[0-9a-f]{12}(-[0-9]+)?")


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `version.json`."""

    version: str
    digest: str
    """Of Formation's own files. It tells two builds of one version apart."""

    @property
    def label(self) -> str:
        """Its name in messages."""
        return f"{self.version} ({self.digest[:8]})"


@dataclass(frozen=True, slots=True)
class Copy:
    """One version with its packages."""

    path: Path
    identity: Identity

    @classmethod
    def at(cls, path: Path) -> Copy | None:
        """Return the copy there; None if it is missing, incomplete or damaged, or if its Python is gone."""
        with suppress(UnreadableFileError):
            if (path / "bin/python").exists() and (identity := read_file(path / VERSION_FILE, Identity, fix="")):
                return cls(path.resolve(), identity)
        return None

    @property
    def command(self) -> tuple[str, ...]:
        """What stands for `formation` in its command lines."""
        return (str(self.path / "bin/python"), *MODULE_ARGUMENTS)

    @property
    def can_upgrade(self) -> bool:
        """Whether it has `formation upgrade`, and the commands that an upgrade calls."""
        return (self.path / UPGRADE_MARK).exists()

    def runs(self, pid: int) -> bool:
        """Whether this is the program of that process."""
        return _command_line(pid).startswith(os.fsencode(f"{self.path}/"))


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """What the user installed: a clone with its `.venv`, or an environment of pip, pipx or uv."""

    prefix: str
    clone: str = ""
    seen_digest: str = ""
    """Its code at the last upgrade, from whichever source. `node install` takes that code only if it has changed since."""


class UpgradeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A switch from one version to another."""

    old: Identity | None
    new: Identity
    at_ms: int
    outcome: Literal["checking", "done", "undone", "interrupted", "failed"]
    """`failed`: there was no version to switch back to."""
    reason: str = ""
    units: dict[str, str] = {}
    """The service's units from before the switch, by name."""


@dataclass(frozen=True, slots=True)
class Installation:
    """The directory. Only the holder of its lock changes it. Methods raise HostError."""

    root: Path

    @classmethod
    def of_user(cls) -> Installation:
        """Return this user's, which may not exist."""
        return cls(Path(installation_root()))

    @classmethod
    def of_process(cls) -> Installation | None:
        """Return the one that this process runs from, if any."""
        prefix = Path(sys.prefix)
        return cls(prefix.parents[1]) if (prefix / VERSION_FILE).exists() else None

    @property
    def launcher(self) -> Path:
        """The program that runs the right version."""
        return self.root / LAUNCHER

    @property
    def versions(self) -> Path:
        """The directory of the copies."""
        return self.root / "versions"

    def copy(self, link: str = CURRENT) -> Copy | None:
        """Return the usable copy that a link names."""
        return Copy.at(self.root / link)

    def point(self, link: str, target: Path | None) -> None:
        """Replace or remove a link, durably."""
        path, new = self.root / link, self.root / f"{link}.new"
        with host_errors(f"cannot change {path}", hint=WRITE_HINT):
            if target is None:
                path.unlink(missing_ok=True)
            else:
                new.unlink(missing_ok=True)
                new.symlink_to(target)
                new.replace(path)
            sync_directory(self.root)

    def keep_as_previous(self, old: Copy | None, new: Copy) -> None:
        """Make `old` the version for `--undo`, unless `new` is only another copy of it."""
        if old is None or old.identity != new.identity:
            self.point(PREVIOUS, old.path if old else None)

    def origin(self) -> Origin | None:
        """Return what the installation was made from. If the record is lost, the link tells most of that."""
        with suppress(UnreadableFileError):
            if recorded := read_file(self.root / "origin.json", Origin, fix=""):
                return recorded
        with suppress(OSError):
            prefix = (self.root / ORIGIN).readlink()
            return Origin(prefix=str(prefix), clone=str(prefix.parent) if (prefix.parent / LOCK_FILE).exists() else "")
        return None

    def note_origin(self, origin: Origin) -> None:
        """Record that, and make its `formation` run the current version."""
        self._write("origin.json", encode_file(origin))
        self.point(ORIGIN, Path(origin.prefix))

    def last_upgrade(self) -> UpgradeRecord | None:
        """Return the latest switch. One that has lost its process has the outcome that the launcher gives it."""
        record = None
        # The links decide what runs, so a damaged record must not stand in the way of an upgrade or an undo.
        with suppress(UnreadableFileError):
            record = read_file(self.root / "last-upgrade.json", UpgradeRecord, fix="")
        if record is None or record.outcome != "checking" or self._is_checking():
            return record
        is_done = (current := self.copy()) is not None and current.identity == record.new
        return msgspec.structs.replace(record, outcome="done" if is_done else "interrupted")

    def note_upgrade(self, record: UpgradeRecord) -> None:
        """Record a switch."""
        self._write("last-upgrade.json", encode_file(record))

    def make_current(self, copy: Copy) -> None:
        """Have the launcher run this version. There is no launcher before there is a version."""
        self.point(CURRENT, copy.path)
        self._write(LAUNCHER, Path(__file__).with_name("launcher").read_bytes(), mode=0o755)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directory, and exclude other changes. Raises ConflictError."""
        umask = os.umask(UMASK)
        try:
            with host_errors(f"cannot change {self.root}", hint=WRITE_HINT):
                self.versions.mkdir(parents=True, exist_ok=True)
                # Whoever can open the file can lock it, and so choose the candidate.
                lock = open(os.open(self.root / "lock", os.O_RDWR | os.O_CREAT, 0o600), "rb")  # noqa: SIM115
            with lock:
                if not try_lock(lock.fileno(), fcntl.LOCK_EX):
                    raise ConflictError("an upgrade of this machine is running", hint="formation upgrade --status shows it")
                self.point(CANDIDATE, None)
                yield
        finally:
            os.umask(umask)

    def prune(self) -> None:
        """Delete the copies that no link names and no process uses. The helpers of a running VM outlive an upgrade."""
        linked = {(self.root / link).resolve() for link in (CURRENT, PREVIOUS, CANDIDATE)}
        commands = [_command_line(int(name)) for name in os.listdir("/proc") if name.isdecimal()]
        for path in self.versions.resolve().iterdir():
            is_ours = _COPY_NAME.fullmatch(path.name) or Copy.at(path)
            if is_ours and path not in linked and not any(os.fsencode(f"{path}/") in command for command in commands):
                with suppress(OSError):
                    (path / VERSION_FILE).unlink(missing_ok=True)
                    shutil.rmtree(path, ignore_errors=True)

    def _is_checking(self) -> bool:
        with suppress(OSError), (self.root / "lock").open("rb") as lock:
            return (self.root / CANDIDATE).exists() and not try_lock(lock.fileno(), fcntl.LOCK_SH)
        return False

    def _write(self, name: str, data: bytes, *, mode: int = 0o644) -> None:
        with host_errors(f"cannot write {self.root / name}", hint=WRITE_HINT):
            if not holds(self.root / name, data):
                replace_durably(self.root / name, data, mode=mode)


def try_lock(fd: int, kind: int) -> bool:
    """Take a lock of flock(2) unless that would wait. Return whether it was taken."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _command_line(pid: int) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""
