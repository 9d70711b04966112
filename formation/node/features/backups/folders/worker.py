"""The process that does one task in a folder. Its standard input is a socket to the node."""

from __future__ import annotations

import socket
import threading
from pathlib import Path

import msgspec

from formation.backup.folders.messages import FolderResult
from formation.backup.folders.restic import ROOT, Restic
from formation.core.errors import DecodeError, DeniedError, FormationError, HostError, NotFoundError, UnavailableError
from formation.node.features.backups.folders import wire
from formation.node.features.backups.folders.reading import measure, take_snapshot
from formation.node.features.backups.folders.restoring import FolderRestore
from formation.node.features.backups.folders.sampling import compare_sample
from formation.p2p.wire.frames import LENGTH_SIZE_BYTES, encode_frame
from formation.vmm.devices.folders import sandbox
from formation.vmm.hypervisor.hardware import Share


class _Node:
    """Implements `Files` with requests to the node."""

    def __init__(self) -> None:
        self._stream, self._lock = socket.socket(fileno=0).makefile("rwb"), threading.Lock()
        self.sizes: dict[str, int] = {}

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        return self.request(wire.ReadFile(path, offset, size_bytes))

    def write(self, path: str, data: bytes) -> None:
        self.request(wire.WriteFile(path, data))
        self.sizes[path] = len(data)

    def delete(self, path: str) -> None:
        raise DeniedError(f"restic tried to delete {path}", hint="try again")

    def report(self, done_bytes: int, total_bytes: int) -> None:
        self.request(wire.Progress(done_bytes, total_bytes))

    def request(self, request: wire.Request) -> bytes:
        with self._lock:
            self.send(request)
            return self.receive()

    def send(self, message: wire.Message) -> None:
        self._stream.write(encode_frame(wire.encode_message(message)))
        self._stream.flush()

    def receive(self) -> bytes:
        if not (length := self._stream.read(LENGTH_SIZE_BYTES)):
            raise UnavailableError("the node has ended the task")
        return self._stream.read(int.from_bytes(length, "big"))


def main() -> None:
    """Do the job that the node sends."""
    node = _Node()
    job = msgspec.json.decode(node.receive(), type=wire.Job)
    try:
        node.send(wire.Done(_work(job, node)))
    except FormationError as exc:
        node.send(wire.Failed.of(exc))
    except OSError as exc:
        cause = str(exc).replace(f"'{ROOT}", f"'{job.path}")
        node.send(wire.Failed.of(HostError(cause, hint="check the folder's permissions and its disk")))


def _work(job: wire.Job, node: _Node) -> FolderResult:
    task = job.task
    share = Share(name=task.share, path=Path(job.path), is_read_only=task.action not in ("stage", "place"), owners=job.owners)
    sandbox.enter(share, program=job.program, cache=job.cache)
    if task.action == "measure":
        return measure()
    node.sizes = msgspec.json.decode(node.request(wire.ListFiles()), type=dict[str, int])
    restic = Restic(files=node, password=task.password, program=job.program, cache=sandbox.CACHE, is_sandboxed=True)
    if task.action == "save":
        return take_snapshot(restic, task, job.path, node.report)
    if task.action == "sample":
        return compare_sample(restic, task, sandbox.CACHE, node.report)
    try:
        return FolderRestore(restic, task, node.report).run()
    except DecodeError as exc:
        hint = "choose another backup with --at TIME" if task.salvages else "restore what is intact with --salvage"
        raise NotFoundError(exc.message, hint=hint) from exc


if __name__ == "__main__":
    main()
