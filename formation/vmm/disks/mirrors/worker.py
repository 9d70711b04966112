"""The process that works in one folder. Its standard input is a socket to the node, which relays the guest's messages."""

from __future__ import annotations

import os
import socket
import time
from pathlib import Path

import msgspec
from msgspec.structs import replace

from formation.core.errors import FormationError, HostError
from formation.p2p.wire.frames import LENGTH_SIZE_BYTES, encode_frame
from formation.vmm.devices.folders import sandbox
from formation.vmm.disks.mirrors.messages import Job, Kind, Outcome
from formation.vmm.disks.mirrors.origin import DiskMissingError, Origin, check_disks, is_empty
from formation.vmm.disks.mirrors.remote import MirrorFullError, Pipe, Remote
from formation.vmm.disks.mirrors.returning import WriteBack
from formation.vmm.disks.mirrors.updating import Update
from formation.vmm.hypervisor.hardware import Share

# The node ends a worker that stays silent.
REPORT_EVERY_S = 1.0
_ROOT = b"/share"


class Work:
    """Carries out the commands for the folder at `root`. `cache` is a directory."""

    def __init__(self, root: bytes, cache: Path, job: Job, pipe: Pipe) -> None:
        self._root, self._cache, self._job = root, cache / "index", job
        self._remote = Remote(pipe, job.share)
        self._update = Update(root, self._cache, job, self._remote)
        self._origin = Origin(root, cache / "origin")

    def run(self, command: Kind) -> Outcome:
        """After an error, no further command may follow."""
        try:
            if command in (Kind.CATCH_UP, Kind.FINISH):
                self._origin.check_folder()
                self._origin.check_mounts(self._job.excluded)
            if command is Kind.CATCH_UP:
                return self._update.catch_up()
            if command is Kind.FINISH:
                return self._update.finish()
            if command is Kind.WRITE_BACK:
                self._write_back()
            elif not (self._job.is_file and self._job.may_write):
                self._update.save()
                self._origin.record(self._update.copied)
        except FormationError as exc:
            is_full, lacks_disk = isinstance(exc, MirrorFullError), isinstance(exc, DiskMissingError)
            return Outcome(error=exc.message, hint=exc.hint, is_full=is_full, lacks_disk=lacks_disk)
        except OSError as exc:
            name = os.fsencode(exc.filename or b"").removeprefix(self._root).lstrip(b"/").decode(errors="replace")
            return Outcome(error=f"cannot access {name or 'it'}: {exc.strerror or exc}", hint="check its permissions and disk")
        return Outcome()

    def _write_back(self) -> None:
        job, status = self._job, self._job.status
        if status.is_complete and status.paths and not job.keeps_folder:
            self._origin.check_mounts(job.excluded)
            check_disks(self._root, job)
            base = os.fsencode(self._cache.parent) if job.is_file else self._root
            WriteBack(self._root, job, self._remote, base=base).run()
            status = replace(status, unchanged_before_ns=time.time_ns())
        elif not (status.is_complete or job.keeps_folder) and job.is_state and is_empty(self._root):
            hint = "restore another backup with formation app restore --at TIME, or put any file into the folder"
            raise HostError("it is empty, and the backup has only a part of its files", hint=hint)
        else:
            status = replace(status, unchanged_before_ns=0)
        status = replace(status, node_id=job.node_id, token="")
        self._remote.write_status(status)
        self._remote.wait()
        self._origin.record(())
        self._update = Update(self._root, self._cache, replace(job, status=status), self._remote)


class _Node:
    """Implements `Pipe`. The process ends when the node closes the socket."""

    def __init__(self) -> None:
        self._stream = socket.socket(fileno=0).makefile("rwb")
        self._reported_s = time.monotonic()

    def send(self, data: bytes) -> None:
        self.write(Kind.DATA, data)

    def receive(self) -> bytes:
        self.write(Kind.RECEIVE, b"")
        return self.read()[1]

    def report(self, done_bytes: int) -> None:
        if time.monotonic() - self._reported_s >= REPORT_EVERY_S:
            self._reported_s = time.monotonic()
            self.write(Kind.PROGRESS, done_bytes.to_bytes(8, "big"))

    def write(self, kind: Kind, data: bytes) -> None:
        self._stream.write(encode_frame(bytes([kind]) + data))
        self._stream.flush()

    def read(self) -> tuple[Kind, bytes]:
        if not (frame := self._stream.read(int.from_bytes(self._stream.read(LENGTH_SIZE_BYTES), "big"))):
            os._exit(0)
        return Kind(frame[0]), frame[1:]


def main() -> None:
    """Do what the node commands."""
    node = _Node()
    job = msgspec.msgpack.decode(node.read()[1], type=Job)
    share = Share(name=job.share, path=Path(job.path), is_read_only=not job.may_write, owners=job.owners)
    sandbox.enter(share, program="", cache=job.cache)
    work = Work(_ROOT, sandbox.CACHE, job, node)
    while True:
        node.write(Kind.OUTCOME, msgspec.msgpack.encode(work.run(node.read()[0])))


if __name__ == "__main__":
    main()
