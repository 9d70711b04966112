"""The hosts' side of folders. Each machine has a real directory as its root, and the real mirror worker runs in a greenlet.

The paths in offers and specs are the same in every run, because ids are derived from them. No machine has restic.
"""

import os
import stat
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import trio

from formation.backup.folders.messages import FolderResult
from formation.core.errors import FormationError, HostError, NotFoundError
from formation.node.features.backups.folders import local, saving
from formation.vmm.devices import passthrough
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.disks.mirrors import updating, worker
from formation.vmm.disks.mirrors.messages import Kind
from formation.vmm.disks.mirrors.service import Mirrors
from formation.vmm.hypervisor.hardware import Owners
from formation.vmm.service import storage
from tests.sim.nodes.system import RUNNING_AS
from tests.unit.node import asgi

NO_RESTIC = "restic is not installed"
STEP_S_MAX = 0.04


def real_path(world, index, path):
    return world.folder / f"host{index}" / path.lstrip("/")


def simulate_hosts(world, patch, folders):
    def here(offer):
        return real_path(world, RUNNING_AS.get().index, offer.path)

    def check_present(_offers, offer, **_):
        if not here(offer).is_dir():
            raise NotFoundError("it does not exist", hint="create the directory, or mount its disk")
        return _rights()

    def create(_offers, offer, *, is_preview):
        if not is_preview:
            here(offer).mkdir(parents=True, exist_ok=True)
        return _rights()

    world.has_host_folders = True
    patch.setattr(asgi, "LOCAL", replace(asgi.LOCAL, uid=os.geteuid()))
    patch.setattr(FolderOffers, "_check_present", check_present)
    patch.setattr(FolderOffers, "_create", create)
    # The fake guest mounts only the shares that have a server of their own.
    patch.setattr(passthrough, "lay_out_shares", lambda request: request)
    patch.setattr(storage, "Mirrors", partial(Mirrors, open_worker=partial(_open_worker, world, folders)))
    patch.setattr(local, "_run_worker", partial(_measure, world))
    patch.setattr(saving, "find_restic", _find_restic)
    # The kernel stamps inodes with the real time. With this clock the worker trusts no stamp, and compares each file.
    for module in (updating, worker):
        patch.setattr(module, "time", SimpleNamespace(time_ns=lambda: 0))
    patch.setattr(updating, "_signature", _signature)


def _rights():
    return Owners(user=os.geteuid(), groups=(os.getegid(),)), Path("/")


def _signature(status):
    """Leave out the real times. A regular file's modification time is virtual."""
    return status.st_dev, status.st_ino, status.st_mode, status.st_size, stat.S_ISREG(status.st_mode) * status.st_mtime_ns


async def _measure(world, job, _respond):
    assert job.task.action == "measure"
    await trio.lowlevel.checkpoint()
    paths = real_path(world, RUNNING_AS.get().index, job.path).rglob("*")
    return FolderResult(size_bytes=sum(path.stat().st_size for path in paths if path.is_file()))


def _find_restic():
    raise HostError(NO_RESTIC, hint="install it")


@asynccontextmanager
async def _open_worker(world, folders, job):
    Path(job.cache).mkdir(parents=True, exist_ok=True)
    yield _Worker(real_path(world, RUNNING_AS.get().index, job.path), job, folders)


class _LinkError(Exception):
    """Carries an error of the node's connection past the worker, which would never see it."""


class _Worker:
    """Implements `Worker` for the node, and `Pipe` for the worker. Each of the worker's steps takes time."""

    def __init__(self, root, job, folders):
        self._folders, self._index = folders, RUNNING_AS.get().index
        self._work = worker.Work(os.fsencode(root), Path(job.cache), job, self)
        self._command = self._link = None

    async def run(self, command, link, _report):
        self._command, self._link = command, link
        if command is Kind.FINISH:
            await trio.sleep(self._folders.take_delay_s())
        try:
            return await trio.to_thread.run_sync(self._work.run, command)
        except _LinkError as exc:
            raise exc.__cause__ from None
        finally:
            self._check()

    def send(self, data):
        self.report(0)
        self._relay(self._link.send, data)

    def receive(self):
        return self._relay(self._link.receive)

    def report(self, _done_bytes):
        self._check()
        self._folders.note_step("write-back" if self._command is Kind.WRITE_BACK else "update")
        trio.from_thread.run(trio.sleep, self._folders.rng.random() * STEP_S_MAX)

    def _check(self):
        if self._command is Kind.WRITE_BACK:
            self._folders.check_changes(self._index)

    def _relay(self, call, *arguments):
        try:
            return trio.from_thread.run(call, *arguments)
        except FormationError as exc:
            raise _LinkError from exc
