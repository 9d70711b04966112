"""A running container, which the life cycle treats as a VM's process.

The handle lasts from the container's start or adoption to its end, also while its app VM sleeps. `AppGuest` connects it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NoReturn, Protocol

import structlog
import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, HostError
from formation.vmm.containers.logs import ContainerLogs
from formation.vmm.containers.note import Note
from formation.vmm.guest.agent import GuestAgent, Port
from formation.vmm.guest.console import Console
from formation.vmm.guest.exit_reason import parse_service_exit
from formation.vmm.guest.readiness import Readiness
from formation.vmm.guest.shell import ConsoleShell
from formation.vmm.guest.streams import Changes
from formation.vmm.hypervisor.hardware import HostUsage
from formation.vmm.hypervisor.interface import AGENT_STOP_DEADLINE_S, KILL_DEADLINE_S, BootedVm, StopHow

log = structlog.get_logger(__name__)

KILLED_STATUS = 137


class Enclosure(Protocol):
    """What a container needs of its `AppGuest`."""

    vm_id: str
    process: BootedVm

    @property
    def is_paused(self) -> bool:
        """Whether the owner or a migration has paused the app VM."""

    @property
    def is_reachable(self) -> bool:
        """Whether its containers can be started, stopped and checked now."""

    async def kill(self, container: Container) -> None:
        """Kill a container's processes."""

    async def set_frozen(self, container_id: str, *, is_frozen: bool) -> None:
        """Freeze or thaw a container's processes."""


class Container:
    """Implements `BootedVm`, except for the operations on hardware, which only its app VM has."""

    is_captured = False

    def __init__(self, vm_id: str, note: Note, app: Enclosure, logs: ContainerLogs, clock: Clock) -> None:
        self.vm_id, self.app, self.capabilities = vm_id, app, app.process.capabilities
        self.agent = GuestAgent(vm_id, self._handle_message, on_log=self._store_output)
        self._shell = ConsoleShell(self.agent)
        self.console = Console(logs.log(vm_id), self._shell.type, clock)
        self.image = ""
        """The digest of its image; empty if that is not known yet."""
        self.is_connected = self.is_frozen = False
        self.is_dormant = False
        """Its app VM has slept, and the tunnel has not been opened again."""
        self.is_presumed = False
        """Only its status says that it runs, because the guest could not be asked yet."""
        self.is_interrupted = False
        """It ends because of its app VM, so its restart policy does not apply."""
        self.stop_status: int | None = None
        """The exit status of a service that was stopped."""
        self.keeps_log = True
        self.resumed = (0, 0)
        """See the catalog's `Entry.resumed`."""
        self._logs, self._exit_reason, self._exited = logs, "", trio.Event()
        self._is_stopping = False
        self._readiness = Readiness(vm_id, started_ms=note.started_ms, boot_ms=None, clock=clock, keep=lambda _: None)
        self.set_note(note)

    def set_note(self, note: Note) -> None:
        """Record with what the container was started."""
        self.note, self.recipe = note, note.recipe
        self.run, self.started_ms = note.run, note.started_ms
        self._run_log = self._logs.run_log(self.vm_id, note.run) if note.run else None

    def assume_ready(self, boot_ms: int) -> None:
        """Record that the container became ready before it was adopted."""
        self._readiness.boot_ms = boot_ms

    async def serve(self, port: Port) -> None:
        """Talk to the container's agent until the tunnel closes."""
        self.is_connected, self.is_dormant = True, False
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._repeat_stop)
                nursery.start_soon(self._shell.run, self.console.feed)
                await self.agent.serve(port)
                nursery.cancel_scope.cancel()
        finally:
            self.is_connected = False

    async def _repeat_stop(self) -> None:
        if self._is_stopping:
            await self.agent.wait_handshake()
            self.agent.shut_down_nowait()

    def end(self, reason: str, *, is_interrupted: bool) -> None:
        """Record that the container is gone."""
        if self.has_ended:
            return
        self._exit_reason = reason
        self.is_interrupted |= is_interrupted
        self._exited.set()
        self.console.close()

    @property
    def is_reachable(self) -> bool:
        """Whether its agent should respond."""
        return self.app.is_reachable and not self.is_dormant

    @property
    def generation(self) -> int:
        """See `BootedVm`. As for a VM, the restore of a snapshot counts as a boot."""
        started_ms, generation = self.resumed
        return max(self.note.generation, generation if started_ms == self.started_ms else 0)

    @property
    def boot_ms(self) -> int | None:
        """See `BootedVm`."""
        return self._readiness.boot_ms

    @property
    def has_ended(self) -> bool:
        """See `BootedVm`."""
        return self._exited.is_set()

    @property
    def is_paused(self) -> bool:
        """See `BootedVm`."""
        return self.is_frozen or self.app.is_paused

    @property
    def stall_reason(self) -> str:
        """See `BootedVm`."""
        return self.app.process.stall_reason

    async def wait_ready(self) -> int:
        """See `BootedVm`. Only `wait_exit` reports the container's end, which need not be a failed boot."""
        return await self._readiness.wait() if self.boot_ms is None else self.boot_ms

    async def wait_exit(self) -> str:
        """See `BootedVm`."""
        await self._exited.wait()
        return self._exit_reason

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """See `BootedVm`."""
        if self.has_ended:
            return StopHow.ALREADY
        if ask_guest:
            with trio.move_on_after(AGENT_STOP_DEADLINE_S + self.note.stop_timeout_s):
                if self.is_frozen:
                    await self.resume()
                self._is_stopping = True
                self.agent.shut_down_nowait()
                await self._exited.wait()
            if self._exited.is_set():
                return StopHow.AGENT
            log.warning("vm.killed", vm_id=self.vm_id, why="the container ignored the shutdown request")
        self.stop_status = KILLED_STATUS
        await self.app.kill(self)
        with trio.move_on_after(KILL_DEADLINE_S):
            await self._exited.wait()
            return StopHow.KILL
        raise HostError("the container did not exit after SIGKILL", hint=f"formation vm restart {self.app.vm_id}")

    async def pause(self) -> None:
        """See `BootedVm`."""
        await self.app.set_frozen(self.vm_id, is_frozen=True)
        self.is_frozen = True

    async def resume(self) -> None:
        """See `BootedVm`."""
        await self.app.set_frozen(self.vm_id, is_frozen=False)
        self.is_frozen = False

    async def use(self) -> HostUsage:
        """Return the app VM's use, which tells whether the host has starved the container."""
        return await self.app.process.use()

    def footprint(self) -> HostUsage:
        """See `BootedVm`. The host counts everything for the app VM."""
        return HostUsage(cpu_s=0.0, memory_bytes=0)

    def set_priority(self, *, cpu_millis: int, is_expendable: bool) -> None:
        """See `BootedVm`. There is no process on the host."""

    async def _handle_message(self, word: bytes) -> None:
        name, _, text = word.partition(b" ")
        if name == b"stopped" and (ended := parse_service_exit(text)) is not None:
            # If this node did not ask for it, the whole guest is shutting down.
            self.stop_status, self.is_interrupted = ended.status, True
        else:
            await self._readiness.handle_message(word)

    async def _store_output(self, data: bytes, changes: Changes) -> None:
        if not self.keeps_log:
            return
        if self._run_log is not None:
            # The console reports a full disk.
            with suppress(OSError):
                await trio.to_thread.run_sync(self._run_log.append, data)
        await self.console.feed_service_output(data, changes)

    async def _reject(self, *_: object, **__: object) -> NoReturn:
        raise ConflictError(f"{self.vm_id} is a container", hint=f"apply this to its VM, {self.app.vm_id}")

    resize = grow_disk = add_disk = remove_disk = move_ports = bind_cpus = snapshot = describe_needs = send = _reject
    plug_layers = keep_layers = set_stop_timeout = add_forward = remove_forward = show_host_path = _reject
    add_share = follow_shares = _reject


def is_dormant(vm: BootedVm | None) -> bool:
    """Whether this is a container whose app VM sleeps."""
    return isinstance(vm, Container) and vm.is_dormant
