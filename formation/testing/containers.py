"""The guest side of a fake app VM: `agent containers`, and an agent for each container. Tests act as the services."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol

import msgspec
import trio

from formation.core.model.guest_exec import Frame, Kind
from formation.core.model.workload.container import SHARES_DIRECTORY
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.pack.fs.cpio import read_cpio
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.testing.guest_agent import FakeGuestAgent, FakeProgram
from formation.vmm.containers.app_guest import MOUNTS_PROGRAM
from formation.vmm.guest.agent_wire import GUEST_INDEX
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.interface import BootRequest

STOPPED_STATUS = 143


class _Vm(Protocol):
    request: BootRequest
    plugged: list[str]
    added_shares: dict[str, Share]


class ContainerMemory(msgspec.Struct, kw_only=True):
    """What sleep, snapshots and migrations preserve of a container."""

    vm_id: str
    note: bytes
    files: dict[str, bytes]
    """Its archive, by the names below `/formation`."""
    words: list[str] = []
    """The status messages that each new connection gets."""
    is_frozen: bool = False
    content: str = ""
    """For tests."""


class FakeContainer:
    """A running container."""

    def __init__(self, memory: ContainerMemory, owner: FakeContainers) -> None:
        self.vm_id, self.memory, self._owner = memory.vm_id, memory, owner
        self.programs = FakeGuestAgent().programs
        self.cpu_s, self.memory_bytes = 0.0, 0
        self.minds_agent = True
        self.has_ended = False
        self._frames: trio.MemorySendChannel[Frame] | None = None

    def say(self, word: str) -> None:
        """Send a status message such as `ready` or `exited 0`, now and on each later connection."""
        self.memory.words.append(word)
        self.send(Frame(Kind.WORD, word.encode()))

    def print(self, output: bytes) -> None:
        """Write to the service's log, if a host is connected."""
        self.send(Frame(Kind.DATA, output, GUEST_INDEX))

    def send(self, frame: Frame) -> None:
        """Send a frame to the host, if one is connected."""
        if self._frames is not None:
            self._frames.send_nowait(frame)

    def begin(self) -> None:
        """Start the service."""
        if self._owner.is_ready_at_once:
            self.say("ready")

    def save(self) -> ContainerMemory:
        """Return the current memory."""
        return self.memory

    def greeting(self) -> list[str]:
        """Return the messages for a new connection."""
        return self.memory.words

    def shut_down(self) -> None:
        """Stop as on the host's request."""
        if self.minds_agent and not self.memory.is_frozen:
            self.say(f"stopped {STOPPED_STATUS}")
            self.end()

    def end(self) -> None:
        """End without a message."""
        if not self.has_ended:
            self.has_ended = True
            del self._owner.running[self.vm_id]
            self._owner.history.append(("end", self.vm_id))
            self._disconnect()

    def _disconnect(self) -> None:
        if self._frames is not None:
            self._frames.close()
            self._frames = None

    async def serve(self, run: FakeProgram) -> None:
        """Serve a tunnel, which replaces any earlier one, until the container has ended."""
        self._disconnect()
        # Only tests write to it.
        self._frames, frames = trio.open_memory_channel[Frame](math.inf)
        agent = FakeGuestAgent()
        agent.programs, agent.on_shutdown = self.programs, self.shut_down
        for word in self.greeting():
            self.send(Frame(Kind.WORD, word.encode()))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.serve, _Tunnel(run))
            await agent.greeted.wait()
            async for frame in frames:
                await agent.send_frame(frame)
            nursery.cancel_scope.cancel()


class FakeContainers:
    """The containers of one process. `stored` has the ids of those with files on its root disk."""

    def __init__(self, vm: _Vm, stored: set[str]) -> None:
        self.running: dict[str, FakeContainer] = {}
        self.stored = stored
        self.layers: set[str] = set()
        """The serial numbers of those that are plugged in."""
        self.history: list[tuple[str, str]] = []
        """(`start` or `end`, id), in order."""
        self.unmounted: set[str] = set()
        """The volumes that are plugged in, but fail to mount."""
        self.added_shares: set[str] = set()
        """The names of the shares that were mounted after the boot."""
        self.is_ready_at_once = True
        self.start_s = 0.0
        """For this long, a start has its container listed as running, but without a note."""
        self.start_failure = ""
        """Why each container ends right after its start."""
        self._starting: set[str] = set()
        self.make: Callable[[ContainerMemory, FakeContainers], FakeContainer] = FakeContainer
        self._vm = vm

    def install(self, agent: FakeGuestAgent) -> None:
        """Add the programs of an app VM to its agent."""
        others = FakeGuestAgent().programs

        async def run_program(run: FakeProgram) -> int:
            arguments = run.program.arguments
            if arguments[1:2] == ("containers",):
                return await self._manage(run, *arguments[2:])
            if arguments[1:3] == ("volumes", "share"):
                return self.mount_shares(arguments[3:])
            if arguments == MOUNTS_PROGRAM:
                await run.write(self.mounts())
                return 0
            return await others[arguments[0]](run)

        agent.programs |= {AGENT_PROGRAM: run_program, BUSYBOX_PROGRAM: run_program}

    def mount_shares(self, arguments: tuple[str, ...]) -> int:
        """Run `agent volumes share`, and return its exit status."""
        served = {share.name for share in self._vm.request.shares}.union(self._vm.added_shares)
        if not served.issuperset(arguments[2::4]):
            return 1
        self.added_shares.update(arguments[::4])
        return 0

    def mounts(self) -> bytes:
        """Return the output of `MOUNTS_PROGRAM`."""
        paths = [f"{EXPORTS_DIRECTORY}/{name}" for name in self._vm.plugged if name not in self.unmounted]
        paths += [f"{SHARES_DIRECTORY}/{share.name}" for share in self._vm.request.shares]
        paths += [f"{SHARES_DIRECTORY}/{name}" for name in sorted(self.added_shares)]
        return "".join(f" {path} \n" for path in paths).encode()

    def save(self) -> str:
        """Return the state for `load` in another process."""
        memories = [container.save() for container in self.running.values()]
        return msgspec.json.encode((memories, sorted(self.stored), sorted(self.layers))).decode()

    def load(self, saved: str) -> None:
        """Continue from a saved state."""
        memories, stored, self.layers = msgspec.json.decode(saved, type=tuple[list[ContainerMemory], set[str], set[str]])
        self.running = {memory.vm_id: self.make(memory, self) for memory in memories}
        self.stored.clear()
        self.stored.update(stored)

    async def _manage(self, run: FakeProgram, verb: str, vm_id: str = "", note: str = "") -> int:
        container = self.running.get(vm_id)
        match verb:
            case "list":
                lines = [f"{one.vm_id} running {one.memory.note.hex()}\n" for one in self.running.values()]
                lines += [f"{each} stopped \n" for each in sorted(self.stored - self.running.keys())]
                lines += [f"{each} running \n" for each in sorted(self._starting)]
                await run.write("".join(lines).encode())
            case "use":
                lines = [f"{one.vm_id} {round(one.cpu_s * 1e6)} {one.memory_bytes}\n" for one in self.running.values()]
                await run.write("".join(lines).encode())
            case "start":
                return await self._start(run, vm_id, bytes.fromhex(note))
            case "connect" if container:
                await container.serve(run)
            case "connect" if self.start_failure:
                await run.write(f"failed {self.start_failure}\n".encode())
            case "freeze" | "thaw" if container:
                container.memory.is_frozen = verb == "freeze"
            case "kill" | "remove" if container:
                container.end()
        if verb == "remove":
            self.stored.discard(vm_id)
        return 0

    async def _start(self, run: FakeProgram, vm_id: str, note: bytes) -> int:
        archive = b""
        while data := await run.read():
            archive += data
        if vm_id in self.running:
            return int(self.running[vm_id].memory.note != note)
        if self.start_failure:
            return 0
        if self.start_s:
            self._starting.add(vm_id)
            try:
                await trio.sleep(self.start_s)
            finally:
                self._starting.discard(vm_id)
        files = {entry.name.removeprefix("formation/"): entry.data for entry in read_cpio(archive)}
        container = self.running[vm_id] = self.make(ContainerMemory(vm_id=vm_id, note=note, files=files), self)
        self.stored.add(vm_id)
        self.history.append(("start", vm_id))
        container.begin()
        return 0


class _Tunnel:
    """A program's input and output, as a `Port`."""

    def __init__(self, run: FakeProgram) -> None:
        self._run = run

    async def receive_some(self, max_bytes: int) -> bytes:
        return await self._run.read()

    async def send_all(self, data: bytes) -> None:
        await self._run.write(data)
