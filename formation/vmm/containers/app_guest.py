"""The containers in one boot of an app VM, as this node sees them.

Rules:
1. The guest's list is the record of what runs. Every handle comes from it, after a start as after a node restart, a wake, a
   migration or the restore of a snapshot.
2. A container has ended when its tunnel has closed and the list confirms that, or when its app VM has ended.
3. The list is untrusted. Only the records of this app VM's own containers get its handles and its output. After the first
   list, a container appears only by a start, so that a guest cannot cause status events at will.
4. A list that overlaps a start may show that container with its previous note, or with none, so it gives it no handle.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import msgspec
import trio

from formation.core.clock import Clock
from formation.core.errors import FormationError, HostError, UnavailableError
from formation.core.model.workload.container import CONTAINER_COUNT_MAX, SHARES_DIRECTORY
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.pack.guest import BUSYBOX_PROGRAM
from formation.supervision import supervise
from formation.vmm.containers.handle import Container
from formation.vmm.containers.logs import ContainerLogs
from formation.vmm.containers.note import Note, parse_note
from formation.vmm.guest.containers import COMMAND_TIMEOUT_S, GuestContainers
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.machine.states import Running, Saving
from formation.vmm.runtime_state import RuntimeState

MOUNTS_PROGRAM = (BUSYBOX_PROGRAM, "grep", "-oE", f" ({EXPORTS_DIRECTORY}|{SHARES_DIRECTORY})/[^ /]+ ", "/proc/mounts")
# One program in an emulated guest whose services are all starting.
REQUEST_TIMEOUT_S = 60.0
# A guest that cannot list its containers for this long is restarted, because none of them could be restarted in it.
SILENT_S_MAX = 300.0
LIST_PAUSE_S = 2.0
# A restored snapshot may have as many deleted containers as there are current ones.
RUNNING_COUNT_MAX = 2 * CONTAINER_COUNT_MAX
# A tunnel closes just before its container has ended. The pause doubles, so that a hostile guest causes little work.
RECONNECT_PAUSE_S_MIN = 0.05
RECONNECT_PAUSE_S_MAX = 5.0


@dataclass(slots=True)
class _Link:
    """The connection to one process of the app VM."""

    process: BootedVm
    nursery: trio.Nursery
    is_listed: bool = False
    tunnelled: set[Container] = field(default_factory=set)


@dataclass(eq=False, repr=False, kw_only=True)
class AppGuest:
    """Starts and finds the containers of one guest, and keeps their tunnels open."""

    vm_id: str
    process: BootedVm
    """The app VM's latest process, or its saved guest."""
    runtime: RuntimeState
    logs: ContainerLogs
    clock: Clock
    is_member: Callable[[str], bool]
    """Whether the record with this id is a container of this app VM."""
    on_change: Callable[[], None]

    def __post_init__(self) -> None:
        self.containers: dict[str, Container] = {}
        """The running ones, by id."""
        self.stored: set[str] = set()
        """The ids of all that the guest has files of."""
        self.starting: dict[str, str] = {}
        """The digests of the images of those that are being started, by id."""
        self.mounted: set[str] = set()
        """The mount points of the volumes and shares, as last read."""
        self.is_held = False
        """Whether a step of the app VM needs its containers to stay as they are."""
        self._expected: set[str] | None = None
        """The containers that may run without having a handle; None until the first list."""
        self._link: _Link | None = None
        self._listing, self._is_stale = trio.Lock(), trio.Event()

    @property
    def is_listed(self) -> bool:
        """Whether the current process has said what runs in it."""
        return self._link is not None and self._link.is_listed and self._link.process is self.runtime.live_vm

    @property
    def is_asleep(self) -> bool:
        """Whether the app VM sleeps, or is being saved or resumed."""
        return self.runtime.is_asleep or isinstance(self.runtime.guest, Saving)

    @property
    def is_reconnecting(self) -> bool:
        """Whether the app VM has slept, and commands cannot reach all of its containers yet."""
        return any(container.is_dormant for container in self.containers.values())

    @property
    def is_paused(self) -> bool:
        """See `Enclosure`."""
        return not self.is_asleep and self.process.is_paused

    @property
    def is_suspended(self) -> bool:
        """Whether the guest does not run for now, and cannot respond."""
        return self.is_asleep or self.process.is_paused or bool(self.process.stall_reason)

    @property
    def is_reachable(self) -> bool:
        """See `Enclosure`."""
        return self.is_listed and isinstance(self.runtime.guest, Running) and not (self.is_held or self.is_suspended)

    async def serve(self, process: BootedVm) -> str:
        """Follow a ready process until cancelled, or return why its guest is of no more use."""
        async with trio.open_nursery() as nursery:
            self.process = process
            link = self._link = _Link(process, nursery)
            try:
                while not (failure := await self._survey_patiently()):
                    await self._is_stale.wait()
                    self._is_stale = trio.Event()
            finally:
                self._link = None if self._link is link else self._link
            nursery.cancel_scope.cancel()
        return failure

    async def _survey_patiently(self) -> str:
        silent_s = 0.0
        while True:
            began_s = trio.current_time()
            try:
                await self.survey()
            except FormationError as exc:
                await trio.sleep(LIST_PAUSE_S)
                silent_s = 0.0 if self.is_suspended else silent_s + min(trio.current_time() - began_s, COMMAND_TIMEOUT_S)
                if silent_s >= SILENT_S_MAX:
                    return f"the guest cannot list its containers: {exc.message}"
            else:
                return ""

    async def survey(self) -> None:
        """Make the handles match the guest's list. Raises `FormationError`."""
        async with self._listing:
            link, expected = self._link, None if self._expected is None else set(self._expected)
            with self._request() as guest:
                listed = await guest.list()
            if link is None or link is not self._link:
                raise UnavailableError("the app VM has stopped", hint="formation vm show")
            self.stored = set(listed)
            running = {vm_id: parse_note(each.note) for vm_id, each in listed.items() if each.is_running}
            if len(running.keys() | self.containers.keys()) > RUNNING_COUNT_MAX:
                raise HostError(
                    f"the guest lists more than {RUNNING_COUNT_MAX} running containers", hint="formation vm restart"
                )
            for container in tuple(self.containers.values()):
                self._compare(container, running.get(container.vm_id))
            self._add_new({vm_id: note for vm_id, note in running.items() if expected is None or vm_id in expected})
            for container in self.containers.values():
                if container not in link.tunnelled:
                    link.tunnelled.add(container)
                    link.nursery.start_soon(supervise, "container tunnel", self._keep_tunnel, link, container)
            link.is_listed = True
        self.on_change()

    def _compare(self, container: Container, note: Note | None) -> None:
        if note is not None and container.is_presumed:
            container.set_note(note)
            container.is_presumed = False
        elif note != container.note and not container.is_connected:
            self._end(container, "the container ended unexpectedly", is_interrupted=container.is_presumed)

    def _add_new(self, running: Mapping[str, Note]) -> None:
        expected = set(running) if self._expected is None else self._expected
        new = expected.intersection(running).difference(self.containers)
        self._expected = expected.difference(running)
        for vm_id in sorted(new):
            self.add(vm_id, running[vm_id])

    def _expect(self, vm_id: str) -> None:
        if self._expected is not None:
            self._expected.add(vm_id)

    def add(self, vm_id: str, note: Note) -> Container:
        """Create the handle of a running container."""
        container = self.containers[vm_id] = Container(vm_id, note, self, self.logs, self.clock)
        container.image, container.is_dormant = self.starting.get(vm_id, ""), self.runtime.is_asleep
        container.keeps_log = self.is_member(vm_id)
        if container.keeps_log:
            # The console reports a full disk.
            with suppress(HostError):
                self.logs.create(vm_id)
        return container

    def _end(self, container: Container, reason: str, *, is_interrupted: bool) -> None:
        if self.containers.get(container.vm_id) is container:
            del self.containers[container.vm_id]
        container.end(reason, is_interrupted=is_interrupted)

    def end(self) -> None:
        """Record that the app VM has ended."""
        self._link = None
        for container in tuple(self.containers.values()):
            self._end(container, "its app VM stopped", is_interrupted=True)

    async def _keep_tunnel(self, link: _Link, container: Container) -> None:
        async def connect() -> None:
            pause_s = RECONNECT_PAUSE_S_MIN
            while True:
                with suppress(FormationError):
                    async with GuestContainers(link.process.agent).connect(container.vm_id) as port:
                        await container.serve(port)
                self._is_stale.set()
                await trio.sleep(pause_s)
                # The list decides only while the tunnel is closed.
                async with self._listing:
                    pause_s = min(2 * pause_s, RECONNECT_PAUSE_S_MAX)

        with suppress(CallerGoneError):
            await run_while(connect, container.wait_exit)
        link.tunnelled.discard(container)

    async def start(self, vm_id: str, archive: bytes, note: Note) -> Container:
        """Start a container whose layers are plugged in. Raises `FormationError`."""
        if self._expected is not None:
            self._expected.discard(vm_id)
        try:
            with self._request() as guest:
                await guest.start(vm_id, archive, note=msgspec.json.encode(note))
        finally:
            self._expect(vm_id)
        await self.survey()
        if (container := self.containers.get(vm_id)) is None:
            hint = f"formation vm logs {self.vm_id}"
            if failure := await guest.read_failure(vm_id):
                raise HostError(failure, hint=hint)
            raise UnavailableError("the container ended before its service started", hint=hint)
        return container

    async def kill(self, container: Container) -> None:
        """See `Enclosure`."""
        if self.is_paused:
            # It is found again when the guest resumes.
            self._expect(container.vm_id)
            self._end(container, "its app VM is paused", is_interrupted=True)
            self._is_stale.set()
            return
        with self._request() as guest:
            await guest.kill(container.vm_id)

    async def set_frozen(self, container_id: str, *, is_frozen: bool) -> None:
        """See `Enclosure`."""
        with self._request() as guest:
            await (guest.freeze if is_frozen else guest.thaw)(container_id)

    async def remove(self, container_id: str) -> None:
        """Delete the files of a container that has ended. Raises `FormationError`."""
        with self._request() as guest:
            await guest.remove(container_id)
        self.stored.discard(container_id)

    async def read_mounts(self) -> None:
        """Update `mounted`. Raises `FormationError`."""
        # A step that changes the mounts meanwhile replaces the set.
        mounted = self.mounted
        with self._request():
            _, output = await self.process.agent.run(MOUNTS_PROGRAM, timeout_s=REQUEST_TIMEOUT_S)
        if self.mounted is mounted:
            self.mounted = set(output.decode(errors="replace").split())

    @contextmanager
    def _request(self) -> Iterator[GuestContainers]:
        """Have the list read again if the block fails, because its outcome is then unknown."""
        is_done = False
        try:
            yield GuestContainers(self.process.agent)
            is_done = True
        except trio.TooSlowError as exc:
            raise UnavailableError("the app VM does not respond", hint=f"formation vm logs {self.vm_id}") from exc
        finally:
            if not is_done:
                self._is_stale.set()
