"""A folder and its mirror, which the real guest program serves over pipes. The worker's code runs in this process."""

from __future__ import annotations

import os
import stat
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

from formation.core.errors import UnavailableError
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.disks.mirrors.messages import Job, Kind, Status, parse_status
from formation.vmm.disks.mirrors.scan import read_attributes
from formation.vmm.disks.mirrors.worker import Work
from formation.vmm.hypervisor.hardware import Owners
from tests.unit.vmm.guest.test_agent import program

SHARE = "folder-" + "0" * 24


class GuestPipe:
    def __init__(self, process, cut_after_count):
        self.process, self.left_count, self.sent_bytes = process, cut_after_count, 0
        self.on_report = lambda: None

    def _count(self):
        if self.left_count is not None:
            self.left_count -= 1
            if self.left_count < 0:
                raise UnavailableError("the node has died")

    def send(self, data):
        self._count()
        self.sent_bytes += len(data)
        with suppress(BrokenPipeError):
            self.process.stdin.write(data)
            self.process.stdin.flush()

    def receive(self):
        self._count()
        if not (data := self.process.stdout.read1(16384)):
            raise UnavailableError("the guest's program has ended")
        return data

    def report(self, _done_bytes):
        self.on_report()


class Mirrored:
    def __init__(self, base: Path):
        self.folder, self.volume, self.cache = base / "folder", base / "volume", base / "cache"
        for each in (self.folder, self.volume, self.cache):
            each.mkdir(parents=True, exist_ok=True)
        self.copy = self.volume / SHARE / "files"
        self.options = {"is_state": True, "node_id": "here", "room_bytes": 1 << 40}
        self.pipe = None

    @property
    def status(self):
        path = self.volume / SHARE / "status"
        return parse_status(path.read_bytes()) if path.exists() else Status()

    @contextmanager
    def work(self, cut_after_count=None, **options):
        owners = Owners(user=0, groups=(0,))
        job = Job(share=SHARE, path=str(self.folder), owners=owners, cache="", status=self.status, **self.options | options)
        command = [program(), "volumes", "tree", self.volume, "write"]
        with suppress(BrokenPipeError), subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            self.pipe = GuestPipe(process, cut_after_count)
            yield Work(os.fsencode(self.folder), self.cache, job, self.pipe)

    def run(self, *commands, **options):
        """Return the outcome of the last command before SAVE, or of the first that fails."""
        with self.work(**options) as work:
            for command in commands:
                if (outcome := work.run(command)).error:
                    return outcome
            work.run(Kind.SAVE)
        return outcome

    def update(self, **options):
        outcome = self.run(Kind.CATCH_UP, Kind.FINISH, **options)
        assert not outcome.error
        return outcome

    def write_back(self, **options):
        outcome = self.run(Kind.WRITE_BACK, Kind.FINISH, **options)
        assert not outcome.error
        return outcome

    def kept_contents(self):
        return {path.read_bytes() for path in (self.folder / REPLACED).rglob("*") if path.is_file() and not path.is_symlink()}


def describe(root: Path, *, with_links=True):
    """Return all that a copy must have."""
    found, names = {}, {}
    for path in [root, *sorted(root.rglob("*"))]:
        name, status = str(path.relative_to(root)), path.lstat()
        if name.startswith(REPLACED) or stat.S_ISSOCK(status.st_mode):
            continue
        content = None
        if stat.S_ISREG(status.st_mode):
            content = path.read_bytes(), with_links and names.setdefault(status.st_ino, name)
        elif stat.S_ISLNK(status.st_mode):
            content = os.readlink(path)
        attributes = read_attributes(os.fsencode(path))
        found[name] = (oct(status.st_mode), status.st_uid, status.st_gid, status.st_mtime_ns, content, attributes)
    return found


def write(root: Path, files):
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data if isinstance(data, bytes) else data.encode())
