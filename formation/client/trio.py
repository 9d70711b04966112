"""Async version of `formation.client` for trio, with the same names.

Each call runs the synchronous client in a thread. Cancelling a call shuts down its connection, which ends the thread. A request
that was already sent may still take effect.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

import trio

import formation.client
from formation.client import cloud, volumes
from formation.client.apps import api as apps
from formation.client.backups import api as backups
from formation.client.backups import targets
from formation.client.connections import CURRENT_TRACKER, ConnectionTracker
from formation.client.facts import Event, VmFacts
from formation.client.volumes.api import VolumesWithFiles

if TYPE_CHECKING:
    from formation.client.apps.logs import LogLine

P = ParamSpec("P")
T = TypeVar("T")
_END = object()


def _awaited(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Wrap a method of the synchronous client so that it runs in a thread."""

    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await _in_thread(partial(method, self.sync, *args, **kwargs))

    call.__doc__, call.__name__ = method.__doc__, method.__name__
    return call


def _awaited_vm(method: Callable[Concatenate[Any, P], cloud.Vm]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, Vm]]:
    """Like `_awaited`, for a method that returns a VM."""

    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Vm:
        return _vm_of(await _in_thread(partial(method, self.sync, *args, **kwargs)))

    call.__doc__, call.__name__ = method.__doc__, method.__name__
    return call


class Cloud:
    """A cluster, accessed through one node as one account."""

    def __init__(self, sync: cloud.Cloud) -> None:
        self.sync = sync
        self.vms = Vms(sync.vms)
        self.images = Images(sync.images)
        self.backups = Backups(sync.backups)
        self.volumes = Volumes(sync.volumes)
        self.apps = Apps(sync.apps)

    async def __aenter__(self) -> Cloud:
        return self

    async def __aexit__(self, *_: object) -> None:
        """End the SSH session, if there is one. No other connection stays open between calls."""
        self.sync.api.close()

    status = _awaited(cloud.Cloud.status)
    usage = _awaited(cloud.Cloud.usage)
    update_kernel = _awaited(cloud.Cloud.update_kernel)
    rollback_kernel = _awaited(cloud.Cloud.rollback_kernel)
    submit = wish = _awaited(cloud.Cloud.submit)

    def events(self, *, since: str = "", follow: bool = True, **filters: str | list[str]) -> AsyncIterator[Event]:
        """Async version of the synchronous client's method of the same name."""
        return _each(partial(self.sync.events, since=since, follow=follow, **filters))


@dataclasses.dataclass(frozen=True, slots=True)
class Images:
    """The cluster's images."""

    sync: cloud.Images

    list = _awaited(cloud.Images.list)
    get = _awaited(cloud.Images.get)
    pull = _awaited(cloud.Images.pull)
    build = _awaited(cloud.Images.build)


@dataclasses.dataclass(frozen=True, slots=True)
class Apps:
    """This account's apps. `on_progress` is called in a worker thread."""

    sync: apps.Apps

    load = _awaited(apps.Apps.load)
    plan = _awaited(apps.Apps.plan)
    plan_rollback = _awaited(apps.Apps.plan_rollback)
    apply = _awaited(apps.Apps.apply)
    up = _awaited(apps.Apps.up)
    rollback = _awaited(apps.Apps.rollback)
    plan_regroup = _awaited(apps.Apps.plan_regroup)
    regroup = _awaited(apps.Apps.regroup)
    down = _awaited(apps.Apps.down)
    stop = _awaited(apps.Apps.stop)
    start = _awaited(apps.Apps.start)
    restart = _awaited(apps.Apps.restart)
    pull = _awaited(apps.Apps.pull)
    build = _awaited(apps.Apps.build)
    outdated = _awaited(apps.Apps.outdated)
    backup = _awaited(apps.Apps.backup)
    list_backups = _awaited(apps.Apps.list_backups)
    plan_restore = _awaited(apps.Apps.plan_restore)
    apply_restore = _awaited(apps.Apps.apply_restore)
    restore = _awaited(apps.Apps.restore)
    get = _awaited(apps.Apps.get)
    history = _awaited(apps.Apps.history)
    status = _awaited(apps.Apps.status)
    list = _awaited(apps.Apps.list)

    def logs(
        self, name: str, services: Sequence[str] = (), *, lines: int | None = None, since: str = "", follow: bool = False
    ) -> AsyncIterator[LogLine]:
        """Async version of the synchronous client's method of the same name."""
        return _each(partial(self.sync.logs, name, services, lines=lines, since=since, follow=follow))


@dataclasses.dataclass(frozen=True, slots=True)
class Volumes:
    """The cluster's volumes."""

    sync: VolumesWithFiles

    list = _awaited(volumes.Volumes.list)
    get = _awaited(volumes.Volumes.get)
    create = _awaited(volumes.Volumes.create)
    keep = _awaited(volumes.Volumes.keep)
    attach = _awaited(volumes.Volumes.attach)
    detach = _awaited(volumes.Volumes.detach)
    wait_released = _awaited(volumes.Volumes.wait_released)
    grow = _awaited(volumes.Volumes.grow)
    recover = _awaited(volumes.Volumes.recover)
    recover_empty = _awaited(volumes.Volumes.recover_empty)
    remove = _awaited(volumes.Volumes.remove)
    content = _awaited(VolumesWithFiles.content)
    import_files = _awaited(VolumesWithFiles.import_files)
    abort_import = _awaited(VolumesWithFiles.abort_import)
    export_files = _awaited(VolumesWithFiles.export_files)


@dataclasses.dataclass(frozen=True, slots=True)
class Targets:
    """Places outside the cluster to which apps are backed up."""

    sync: targets.Targets

    add = _awaited(targets.Targets.add)
    list = _awaited(targets.Targets.list)
    remove = _awaited(targets.Targets.remove)
    check = _awaited(targets.Targets.check)


@dataclasses.dataclass(frozen=True, slots=True)
class Backups:
    """The cluster's backups."""

    sync: backups.Backups

    list = _awaited(backups.Backups.list)
    get = _awaited(backups.Backups.get)
    create = _awaited(backups.Backups.create)
    restore_as = _awaited(backups.Backups.restore_as)
    export = _awaited(backups.Backups.export)
    import_file = _awaited(backups.Backups.import_file)
    remove = _awaited(backups.Backups.remove)

    @property
    def targets(self) -> Targets:
        """This account's backup targets."""
        return Targets(self.sync.targets)


@dataclasses.dataclass(frozen=True, slots=True)
class Vms:
    """The cluster's VMs."""

    sync: cloud.Vms

    get = _awaited_vm(cloud.Vms.get)
    create = _awaited_vm(cloud.Vms.create)

    async def list(self) -> tuple[Vm, ...]:
        """List the VMs of all accounts."""
        return tuple(map(_vm_of, await _in_thread(self.sync.list)))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Vm(VmFacts):
    """A VM's state at the time of the request, with methods to control it."""

    sync: cloud.Vm = dataclasses.field(repr=False, compare=False)

    refresh = look = _awaited_vm(cloud.Vm.refresh)
    start = _awaited_vm(cloud.Vm.start)
    stop = _awaited_vm(cloud.Vm.stop)
    sleep = _awaited_vm(cloud.Vm.sleep)
    wake = _awaited_vm(cloud.Vm.wake)
    set_sleep_after = _awaited_vm(cloud.Vm.set_sleep_after)
    update = _awaited_vm(cloud.Vm.update)
    set_secrets = _awaited_vm(cloud.Vm.set_secrets)
    rollback = _awaited_vm(cloud.Vm.rollback)
    restrict = _awaited_vm(cloud.Vm.restrict)
    recover = _awaited_vm(cloud.Vm.recover)
    set_copies = _awaited_vm(cloud.Vm.set_copies)
    delete = _awaited(cloud.Vm.delete)
    run = _awaited(cloud.Vm.run)
    runs = _awaited(cloud.Vm.runs)
    run_now = _awaited(cloud.Vm.run_now)
    wait_completed = _awaited(cloud.Vm.wait_completed)

    async def wait_ready(self) -> Vm:
        """Wait until the guest reports that it is ready. Use a cancel scope to set a timeout.

        Raises:
          ConflictError: the VM failed, or is unhealthy or restarting and was left running; the message gives the reason.
        """
        return await self.wait("running")

    async def wait(self, phase: str) -> Vm:
        """Wait until the VM reaches `phase`."""
        while not cloud.has_phase(vm := await self.refresh(), phase):  # noqa: ASYNC110 - the node is another process
            await trio.sleep(cloud.POLL_INTERVAL_S)
        return vm

    def run_output(self, number: int | None = None, *, follow: bool = False) -> AsyncIterator[bytes]:
        """Async version of the synchronous client's method of the same name."""
        return _each(partial(self.sync.run_output, number, follow=follow))

    def logs(self, *, lines: int = 200, follow: bool = False) -> AsyncIterator[bytes]:
        """Async version of the synchronous client's method of the same name."""
        return _each(partial(self.sync.logs, lines=lines, follow=follow))


def connect(host: str | None = None, *, context: str | None = None, account_key: Path | None = None) -> Cloud:
    """Connect to a cluster, with the same arguments as `formation.client.connect`."""
    return Cloud(formation.client.connect(host, context=context, account_key=account_key))


def _vm_of(vm: cloud.Vm) -> Vm:
    return Vm(**{field.name: getattr(vm, field.name) for field in dataclasses.fields(VmFacts)}, sync=vm)


async def _in_thread(call: Callable[[], T], held: ConnectionTracker | None = None) -> T:
    """Run `call` in a thread, and shut down its connection on cancellation or error.

    Args:
      held: the tracker of a connection that outlives this call; the caller must end it.
    """
    own = held or ConnectionTracker()
    context = copy_context()
    context.run(CURRENT_TRACKER.set, own)
    try:
        job = partial(context.run, call)
        return await trio.to_thread.run_sync(job, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs
    except BaseException:
        own.end()
        raise


async def _each(begin: Callable[[], Iterator[T]]) -> AsyncIterator[T]:
    held = ConnectionTracker()
    try:
        items = await _in_thread(begin, held)
        while (item := await _in_thread(partial(next, items, _END), held)) is not _END:
            yield item
    finally:
        held.end()
