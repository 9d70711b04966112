"""Lets users reach the guests on this node: logs, consoles, agents and sleep."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from formation.core.errors import ConflictError
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.console import ConsoleStream
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.sleeper import Sleeper

# Shorter than the time for which another node awaits the response.
ADOPTION_WAIT_S_MAX = 8.0
ADOPTION_POLL_S = 0.05


class GuestAccess:
    """Finds a VM's guest, and checks that it can serve a request."""

    def __init__(self, context: LifecycleContext, sleeper: Sleeper) -> None:
        self._state, self._hypervisor, self._runtimes = context.state, context.hypervisor, context.observer.runtimes
        self._sleeper, self._container_logs = sleeper, context.apps.logs
        self._observer = context.observer

    async def wait_adopted(self, vm_id: str) -> None:
        """Wait until this node knows whether a local VM runs. After a node restart, a container's guest must be asked first."""
        with trio.move_on_after(ADOPTION_WAIT_S_MAX):
            while (record := self._state.view.vm(vm_id)) and self._observer.must_adopt(record):  # noqa: ASYNC110 - it is rare
                await trio.sleep(ADOPTION_POLL_S)

    def enclosing_id(self, vm_id: str) -> str:
        """Return the id of a container's app VM, and any other id unchanged."""
        return vm_id if (record := self._state.view.vm(vm_id)) is None else enclosing_vm_id(record)

    def is_asleep(self, vm_id: str) -> bool:
        """Whether a local VM sleeps, or is being saved or resumed."""
        return self._sleeper.is_asleep(vm_id)

    @contextmanager
    def keep_awake(self, vm_id: str) -> Iterator[None]:
        """Keep a local VM from falling asleep during a block."""
        with self._sleeper.keep_awake(vm_id), self._sleeper.keep_awake(self.enclosing_id(vm_id)):
            yield

    async def sleep_vm(self, vm_id: str) -> None:
        """Put a local VM to sleep until its next traffic. Idempotent. Raises `FormationError`."""
        await self._sleeper.request_sleep(self._need_running_record(self.enclosing_id(vm_id)))

    async def wake_vm(self, vm_id: str) -> None:
        """Wake a local VM, and wait until it is ready. Idempotent. Raises `FormationError`."""
        await self._sleeper.request_wake(self._need_running_record(self.enclosing_id(vm_id)))

    async def read_log(self, vm_id: str, tail_lines: int, *, is_timed: bool = False, names_streams: bool = False) -> bytes:
        """Return the last lines of a VM's console, optionally with times and a container's streams. Raises `NotFoundError`."""
        if self.enclosing_id(vm_id) != vm_id:
            return await self._container_logs.read(vm_id, tail_lines=tail_lines, is_timed=is_timed, names_streams=names_streams)
        return await self._hypervisor.read_log(vm_id, tail_lines=tail_lines, is_timed=is_timed)

    async def follow_log(self, vm_id: str, *, before_start: Callable[[], Awaitable[None]]) -> ConsoleStream | None:
        """Open a stream of live console output, as `Console.follow` does. None, and no call, if the VM is stopped."""
        await self.wait_adopted(vm_id)
        vm = self.find(vm_id)
        return (
            None
            if vm is None or self._runtimes[vm_id].is_asleep
            else await vm.console.follow(tail_lines=0, before_start=before_start)
        )

    async def open_console(self, vm_id: str, *, tail_lines: int = 20) -> ConsoleStream:
        """Attach to a VM's console, starting with its last lines. Raises `ConflictError` if it is not running."""
        return await self.require(vm_id).console.follow(tail_lines=tail_lines, is_terminal=True)

    async def write_console(self, vm_id: str, data: bytes) -> None:
        """Send input to a VM's console. Raises `ConflictError` if it is not running."""
        await self.require(vm_id).console.type(data)

    def guest_agent(self, vm_id: str) -> GuestAgent:
        """Return a VM's guest agent. Raises `ConflictError` if the VM is not running, or is paused."""
        vm = self.require(vm_id)
        if vm.is_paused:
            raise ConflictError(f"cannot run commands in {vm_id}: it is paused", hint="resume it with: formation vm resume")
        if self.is_asleep(vm_id):
            raise ConflictError(f"cannot run commands in {vm_id}: it is sleeping", hint="wake it with: formation vm wake")
        return vm.agent

    def find(self, vm_id: str) -> BootedVm | None:
        """Return a VM's process or saved guest."""
        runtime = self._runtimes.get(vm_id)
        return None if runtime is None else runtime.live_vm

    def require(self, vm_id: str) -> BootedVm:
        """Like `find`, but raise `ConflictError` if there is none."""
        vm = self.find(vm_id)
        if vm is None:
            raise ConflictError(f"{vm_id} is not running on this node", hint="see its last output with: formation vm logs")
        return vm

    def _need_running_record(self, vm_id: str) -> VmRecord:
        if (record := self._state.view.vm(vm_id)) is None or self.find(vm_id) is None:
            raise ConflictError(f"{vm_id} is not running on this node", hint="start it with: formation vm start")
        return record
