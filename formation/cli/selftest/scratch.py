"""The directory of one self-test, and the removal of everything that ran in it.

A run holds a lock on its directory. So a directory that nobody has locked is what a killed run has left.
The run's watcher removes that at once, by running this module. After a power cut, the next run does.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from formation.cli.demo.local_network import STOP_TIMEOUT_S, end_processes_of
from formation.core.config import SOCKET_PATH_SIZE_MAX_BYTES
from formation.core.crypto.keys import read_key_file
from formation.core.errors import FormationError, HostError
from formation.core.files.mounts import mount_of, read_mounts
from formation.core.units import GIB, format_size
from formation.net.host.cleanup import interface_of
from formation.vmm.devices.folders.paths import protected_paths
from formation.vmm.sandbox.limits import end_orphans

PREFIX = "formation-selftest-"
VARIABLE = "FORMATION_SELFTEST"
"""Names the directory in the environment of the processes that a run starts."""
# A run writes 600 MiB. The rest is for the disks that its node must be able to promise, and for the user's own apps.
FREE_MIN_BYTES = 4 * GIB
_FALLBACK = Path("/var/tmp")  # noqa: S108 - on a disk, unlike Debian 13's /tmp
_LONGEST_SOCKET = f"{PREFIX}12345678/node/node.sock"
_LOCK_FILE = "lock"
_POLL_S = 0.1


class Scratch:
    """A locked directory. It keeps the node's files in `node`."""

    def __init__(self, path: Path, lock_fd: int) -> None:
        self.path, self._lock_fd = path, lock_fd
        self._watcher: subprocess.Popen[bytes] | None = None

    @classmethod
    def create(cls, data_dir: Path) -> Scratch:
        """Make a directory near `data_dir`, so that the test uses the disk that apps use. Raises HostError."""
        usable = [place for place in _places(data_dir) if _is_usable(place)]
        parent = next((place for place in usable if shutil.disk_usage(place).free >= FREE_MIN_BYTES), None)
        if parent is None:
            raise HostError(
                f"no writable disk has {format_size(FREE_MIN_BYTES)} free for the test's files",
                hint=f"free some space in {(*usable, _FALLBACK)[0]}",
            )
        path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        # The file gets its name once it is locked, so another run never takes this one for killed.
        lock_fd, name = tempfile.mkstemp(dir=path)
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        os.rename(name, path / _LOCK_FILE)
        scratch = cls(path, lock_fd)
        scratch._watcher = _start_watcher(path)
        return scratch

    @classmethod
    def abandoned(cls, data_dir: Path) -> Iterator[Scratch]:
        """Yield the directories of this user's killed runs."""
        for path in (path for place in _places(data_dir) for path in place.glob(f"{PREFIX}*")):
            try:
                status = path.lstat()
                if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
                    continue
                lock_fd = os.open(path / _LOCK_FILE, os.O_RDWR | os.O_NOFOLLOW)
            except OSError:
                continue
            try:
                fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(lock_fd)
            else:
                yield cls(path, lock_fd)

    def remove(self) -> None:
        """End the run's processes, and delete its files. Raises HostError if any remain, which the next run tries again."""
        try:
            self._end_processes()
            self._delete_files()
        finally:
            os.close(self._lock_fd)
            if self._watcher is not None:
                self._watcher.kill()
                self._watcher.communicate()

    def _end_processes(self) -> None:
        deadline_s, interface = time.monotonic() + STOP_TIMEOUT_S, self._interface()
        while found := list(_processes(self.path, interface)):
            if time.monotonic() > deadline_s:
                raise HostError(f"process {found[0]} of the test does not end", hint="look for errors of the disk in dmesg")
            for pid in found:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(_POLL_S)
        # Guests have an empty environment.
        end_processes_of(self.path)

    def _interface(self) -> str:
        try:
            return interface_of(read_key_file(self.path / "node" / "node.key").node_id)
        except FormationError:
            return ""

    def _delete_files(self) -> None:
        try:
            for entry in self.path.iterdir():
                if entry.name != _LOCK_FILE:
                    _delete(entry)
            end_orphans(self.path / "node" / "vms")
            shutil.rmtree(self.path)
        except OSError as exc:
            raise HostError(f"cannot remove {self.path}: {exc.strerror}", hint="remove that directory as root") from exc


def _start_watcher(path: Path) -> subprocess.Popen[bytes]:
    """Its input ends when this process does. Until then it is a shell, which takes almost no memory."""
    return subprocess.Popen(
        ("/bin/sh", "-c", 'read -r line; exec "$@"', "sh", sys.executable, "-P", "-m", __name__, path),
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def _places(data_dir: Path) -> list[Path]:
    """Return the possible parents, best first. The data directory is none, because the node owns all that is in it."""
    return list(dict.fromkeys((*data_dir.resolve().parents[:-1], _FALLBACK.resolve())))


def _is_usable(place: Path) -> bool:
    return (
        os.path.isdir(place)
        and os.access(place, os.W_OK | os.X_OK)
        # The path goes into configuration files, which are UTF-8.
        and str(place).isprintable()
        and len(os.fsencode(place / _LONGEST_SOCKET)) <= SOCKET_PATH_SIZE_MAX_BYTES
        and mount_of(place, read_mounts()).kind not in ("tmpfs", "ramfs")
        and not any(map(place.is_relative_to, protected_paths(())))
    )


def _processes(directory: Path, interface: str) -> Iterator[int]:
    """Yield the commands, the node and its helpers. wireguard-go has only the name of its interface."""
    mark = os.fsencode(f"{VARIABLE}={directory}")
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            program, *arguments = (entry / "cmdline").read_bytes().split(b"\0")
            is_tunnel = interface and b"wireguard" in program and interface.encode() in arguments
            if is_tunnel or mark in (entry / "environ").read_bytes().split(b"\0"):
                yield int(entry.name)


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


if __name__ == "__main__":
    for left in Scratch.abandoned(watched := Path(sys.argv[1])):
        if left.path == watched:
            left.remove()
