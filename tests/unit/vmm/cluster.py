"""Three nodes with fake hypervisors that share one process, clock and order, and can be killed and restarted."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import trio
import trio.lowlevel

from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.spec import Desired, VmPhase
from formation.p2p.router.rpc import RequestHandler, Requests
from formation.p2p.transport import ByteStream, StreamHandler
from formation.supervision import TaskStatus
from formation.testing.host import FakeHost, FakeVm, MemoryLog
from formation.testing.hypervisor import FakeHypervisor
from formation.testing.transport import LoopbackNetwork, LoopbackTransport, address_of
from tests.unit.vmm.fakes import VM, FakeClock, FakeView, NoProviders, Rig, make_rig, record, run_vmm

NODES = ("n1", "n2", "n3")
AFTER_S = 60
MEMORY = "41 requests served"
# Covers a lost node's lease, the next claim, and retries.
SETTLED_S = AFTER_S + 40


def DONE() -> None:
    """Mark that no action is pending."""


class Wire(NoProviders):
    """The part of `P2pService` that the VM manager uses, over the loopback transport."""

    def __init__(self, transport: LoopbackTransport) -> None:
        self.transport = transport
        self._requests = Requests(transport)

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        await self.transport.dial(node_id, [address_of(node_id)])
        return await self.transport.open_stream(node_id, protocol)

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        self.transport.serve_stream(protocol, handler, is_bulk=is_bulk)

    async def request(self, node_id: NodeId, protocol: str, payload: bytes, *, response_size_max_bytes: int) -> bytes:
        await self.transport.dial(node_id, [address_of(node_id)])
        return await self._requests.request(node_id, protocol, payload, response_size_max_bytes=response_size_max_bytes)

    def on_peer(self, callback: object) -> None: ...

    def serve_requests(self, protocol: str, handler: RequestHandler, *, request_size_max_bytes: int) -> None:
        self._requests.serve(protocol, handler, request_size_max_bytes=request_size_max_bytes)


@dataclass(frozen=True)
class CrashState:
    """The files, processes and disks of a node at the moment it is killed."""

    files: dict[Path, bytes]
    processes: dict[str, FakeVm]
    paused: dict[str, bool]
    disks: dict[str, dict[str, int]]
    logs: dict[str, MemoryLog]

    @classmethod
    def of(cls, folder: Path, world: FakeHost) -> CrashState:
        return cls(
            files={path: path.read_bytes() for path in folder.rglob("*.json")},
            processes=dict(world.processes),
            paused={vm_id: vm.is_paused for vm_id, vm in world.processes.items()},
            disks=dict(world.disks),
            logs=dict(world.logs),
        )

    def restore(self, folder: Path, world: FakeHost) -> None:
        for path in folder.rglob("*.json"):
            path.unlink()
        for path, data in self.files.items():
            path.write_bytes(data)
        world.processes, world.disks, world.logs = dict(self.processes), dict(self.disks), dict(self.logs)
        for vm_id, vm in self.processes.items():
            vm.is_paused = self.paused[vm_id]


@dataclass(eq=False)
class Cluster(trio.abc.Instrument):
    """Three nodes. After every task step it enforces the guards' deadlines and checks that no VM runs twice."""

    folder: Path
    view: FakeView = field(default_factory=FakeView)
    network: LoopbackNetwork = field(default_factory=lambda: LoopbackNetwork(3))
    worlds: dict[str, FakeHost] = field(default_factory=lambda: {name: FakeHost() for name in NODES})
    rigs: dict[str, Rig] = field(default_factory=dict)
    lost: set[str] = field(default_factory=set)
    """Nodes that are unreachable and whose writes are not ordered."""
    doubles: list[tuple[str, ...]] = field(default_factory=list)
    when: Callable[[], bool] = lambda: False
    then: Callable[[], None] = DONE
    """Called once, as soon as `when` returns true."""
    _nursery: trio.Nursery | None = None
    _scopes: dict[str, trio.CancelScope] = field(default_factory=dict)
    _ended: dict[str, trio.Event] = field(default_factory=dict)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        for world in self.worlds.values():
            for vm in list(world.processes.values()):
                if trio.current_time() >= vm.runs_until_s:
                    vm.crash("the hypervisor was killed by signal 9 (SIGKILL)")
        seen: set[str] = set()
        for world in self.worlds.values():
            going = {vm_id for vm_id, vm in world.processes.items() if not vm.is_paused}
            self.doubles += [self.runs_on(vm_id) for vm_id in seen & going]
            seen |= going
        if self.then is not DONE and self.when():
            then, self.then = self.then, DONE
            then()

    def runs_on(self, vm_id: str = VM) -> tuple[str, ...]:
        """Return the nodes on which the guest is running and not paused."""
        return tuple(n for n, w in self.worlds.items() if vm_id in w.processes and not w.processes[vm_id].is_paused)

    def guest(self, name: str) -> FakeVm:
        return self.worlds[name].processes[VM]

    async def start(self, name: str) -> None:
        """Start or restart a node."""
        assert self._nursery is not None
        await self._nursery.start(self._run, name)

    async def _run(self, name: str, *, task_status: TaskStatus[None]) -> None:
        def sees(node_id: NodeId) -> bool:
            return node_id == name or not {name, node_id} & self.lost

        transport = self.network.transport(NodeId(name))
        before = self.rigs.get(name)
        rig = self.make_rig(name, sees, Wire(transport))
        if before is not None:
            rig.state.before, rig.state.has_quorum = before.state, before.state.has_quorum
        self.rigs[name] = rig
        ended = self._ended[name] = trio.Event()
        with trio.CancelScope() as self._scopes[name]:
            async with trio.open_nursery() as nursery:
                await nursery.start(transport.run)
                await nursery.start(run_vmm, rig.service)
                task_status.started(None)
        ended.set()

    def make_rig(self, name: str, sees: Callable[[NodeId], bool], wire: Wire) -> Rig:
        """Build a node's services for its next start."""
        hypervisor = FakeHypervisor(clock=FakeClock(), world=self.worlds[name])
        return make_rig(self.folder / name, hypervisor, node_id=name, view=self.view, live=sees, streams=wire)

    def kill(self, name: str) -> None:
        """Simulate SIGKILL of a node. Its guests keep running until their leases expire."""
        assert self._nursery is not None
        self._nursery.start_soon(self._undo_cleanup, name, CrashState.of(self.folder / name, self.worlds[name]))
        self._scopes[name].cancel()
        self.cut(name)

    async def _undo_cleanup(self, name: str, remains: CrashState) -> None:
        """Undo the cleanup that cancelled tasks do, because a killed process does none."""
        await self._ended[name].wait()
        remains.restore(self.folder / name, self.worlds[name])

    def cut(self, name: str) -> None:
        """Partition a node: it is unreachable and its writes are not ordered."""
        self.lost.add(name)
        self.rigs[name].state.has_quorum = False
        self.network.partition([NodeId(each) for each in NODES if each not in self.lost])

    def part(self, one: str, other: str) -> None:
        """Break the link between two nodes. Both still reach the third."""
        pairs = [(a, b) for a in NODES for b in NODES if a < b and {a, b} != {one, other}]
        self.network.allow_only((NodeId(a), NodeId(b)) for a, b in pairs)

    def lose_quorum(self) -> None:
        """Stop ordering operations."""
        for rig in self.rigs.values():
            rig.state.has_quorum = False

    async def heal(self) -> None:
        """Restart killed nodes, heal the network and order pending operations."""
        self.lost.clear()
        self.network.heal()
        self.network.allow_only((NodeId(a), NodeId(b)) for a in NODES for b in NODES if a < b)
        for name in NODES:
            if self._scopes[name].cancel_called:
                await self.start(name)
            self.rigs[name].state.certify()
        await trio.sleep(5)
        for rig in self.rigs.values():
            rig.state.settle()

    def start_migration(self, source: str, target: str, vm_id: str = VM) -> None:
        """Start a migration in the background and ignore its result."""

        async def migrate() -> None:
            with suppress(FormationError):
                await self.rigs[source].service.move_vm(vm_id, target)

        assert self._nursery is not None
        self._nursery.start_soon(migrate)

    def wire(self, name: str) -> Wire:
        wire = self.rigs[name].service.context.migration.streams
        assert isinstance(wire, Wire)
        return wire

    def goes_to(self, name: str) -> str:
        held = self.rigs[name].service.context.ledger.get(VM)
        return held.goes_to if held is not None else ""

    def has_transfer_done(self, name: str) -> bool:
        coming = self.rigs[name].service.context.arrivals.moves.incoming.get(VM)
        return coming is not None and coming.whole is not None

    def look(self, vm_id: str) -> None:
        if self._nursery is not None:
            for name, rig in self.rigs.items():
                if name not in self.lost:
                    self._nursery.start_soon(rig.service.reconcile_vm, vm_id)

    @property
    def holder(self) -> str:
        placement = self.view.vm_records[VM].placement
        assert placement is not None
        return placement.node_id

    @property
    def reason(self) -> str:
        return self.view.vm_records[VM].status.reason

    def left_on(self, name: str, vm_id: str = VM) -> list[str]:
        """Return the kinds of resources that the VM still has on a node."""
        rig, world = self.rigs[name], self.worlds[name]
        seen = {
            "process": vm_id in world.processes,
            "disk": vm_id in world.disks,
            "log": vm_id in world.logs,
            "ports": rig.net.lease(vm_id) is not None,
            "ledger": vm_id in rig.service.context.ledger,
            "promise": vm_id in dict(rig.service.context.arrivals.moves.promised()),
        }
        return [what for what, is_there in seen.items() if is_there]

    async def until(self, is_so: Callable[[], bool], within_s: float = SETTLED_S) -> None:
        with trio.fail_after(within_s):
            while not is_so():  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(0.05)

    async def settle(self) -> None:
        """Wait until the VM runs on its lease holder and has no resources on other nodes."""

        def is_settled() -> bool:
            others = [name for name in NODES if name != self.holder]
            phase = self.view.vm_records[VM].status.phase
            return self.runs_on() == (self.holder,) and phase is VmPhase.RUNNING and not any(map(self.left_on, others))

        await self.until(is_settled)


@asynccontextmanager
async def open_cluster(made: Cluster) -> AsyncIterator[None]:
    """Run all nodes, and assert at the end that no VM ever ran twice."""
    made.view.on_order = made.look
    async with trio.open_nursery() as nursery:
        made._nursery = nursery
        for name in NODES:
            await made.start(name)
        trio.lowlevel.add_instrument(made)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(made)
        nursery.cancel_scope.cancel()
    assert made.doubles == []


@asynccontextmanager
async def cluster(folder: Path, *, failover_s: int = AFTER_S) -> AsyncIterator[Cluster]:
    """Run all nodes, with the VM running on one of them."""
    made = Cluster(folder)
    made.view.vm_records[VM] = record(failover_s=failover_s)
    async with open_cluster(made):
        await made.settle()
        made.guest(made.holder).memory = MEMORY
        yield made


def other_than(source: str) -> str:
    return next(name for name in NODES if name != source)


async def want(on: Cluster, desired: Desired) -> None:
    vm = on.view.vm_records[VM]
    spec = msgspec.structs.replace(vm.spec, desired=desired, generation=vm.spec.generation + 1)
    on.view.vm_records[VM] = msgspec.structs.replace(vm, spec=spec)
    on.look(VM)
