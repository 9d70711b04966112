"""Fault injection at every point where a node calls a dependency, one point at a time.

A point is a node's nth call of one kind since `watch`: to the hypervisor and its processes, the state, images, network leases,
streams to other nodes, a GPU driver, or the disk. A run without faults lists the points, and each can then fail in each way in
`How`. Injected errors keep the interface's promises: for example, a failed boot is rolled back.
"""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.event import Event, OpClass
from formation.core.ids import NodeId
from formation.core.spec import Resources
from formation.state.change_feed import Level
from formation.testing.host import FakeVm
from formation.testing.hypervisor import FakeArrival, FakeHypervisor
from formation.vmm.allocator.scoring import NOTHING, free_of
from tests.unit.vmm.cluster import Cluster, Wire
from tests.unit.vmm.devices.test_passthrough import devices
from tests.unit.vmm.fakes import VM, FakeClock, Rig, make_rig
from tests.unit.vmm.host.fake_sysfs import FakeKernel

CAPACITY = Resources(vcpus=16, memory_mib=65536, disk_gib=100, gpus={"RTX5090": 1}, pinned_cpus=8)
FAULT = "a fault was injected"
# Longer than the backoff of the first retries.
REFUSED_S = 20.0


def one_card(root: Path) -> FakeKernel:
    """Return a host with one GPU and its audio function."""
    kernel = FakeKernel(root)
    kernel.add("0000:01:00.0", "10de:2b85", "030000", group=1, driver="nvidia")
    kernel.add("0000:01:00.1", "10de:22e8", "040300", group=1, driver="snd_hda_intel")
    return kernel


class How(StrEnum):
    """How a call fails."""

    REFUSED = "is refused"
    STAYS_REFUSED = "is refused for a while"
    UNANSWERED = "takes effect, and who asked is told that it failed, or nothing"
    DIES_BEFORE = "is what the node dies before"
    DIES_AFTER = "is what the node dies after"
    STAYS_AWAY = "is what the node dies after, and it stays away for longer than a lease"


@dataclass(frozen=True, slots=True, order=True)
class Point:
    """A call that can fail."""

    node: str
    call: str
    nth: int


@dataclass(eq=False)
class FaultyCluster(Cluster):
    """Nodes with GPUs and one injectable fault."""

    points: list[Point] = field(default_factory=list)
    """The points reached since `watch`."""
    fault: tuple[Point, How] | None = None
    has_struck: bool = False
    _struck_s: float = 0.0
    make_hypervisor: type[FakeHypervisor] = FakeHypervisor
    kernels: dict[str, FakeKernel] = field(default_factory=dict)
    drivers: dict[str, dict[str, tuple[str, str]]] = field(default_factory=dict)
    """The drivers of each node's devices before any VM ran."""
    _is_watching: bool = False
    _counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    _dead: set[str] = field(default_factory=set)
    _tapped: set[FakeVm] = field(default_factory=set)
    _written: dict[Path, Point | None] = field(default_factory=dict)

    def watch(self, fault: tuple[Point, How] | None) -> None:
        """Start recording points, and arm a fault."""
        self._is_watching, self.fault = True, fault

    def unwatch(self) -> None:
        """Stop recording points."""
        self._is_watching = False

    def make_rig(self, name: str, sees: Callable[[NodeId], bool], wire: Wire) -> Rig:
        """Build a node's services with every dependency intercepted."""
        self._dead.discard(name)
        if name not in self.kernels:
            kernel = self.kernels[name] = one_card(self.folder / name / "sys")
            self.drivers[name] = kernel.picture()
            setattr(kernel, "write", self._device_write(name, kernel.write))  # noqa: B010 - as `_tap`
        hypervisor = self.make_hypervisor(clock=FakeClock(), world=self.worlds[name])
        rig = make_rig(
            self.folder / name,
            hypervisor,
            node_id=name,
            view=self.view,
            live=sees,
            streams=wire,
            capacity=CAPACITY,
            host_devices=devices(self.kernels[name]),
        )
        self._tap(name, hypervisor, HostError, "boot_vm", "receive_vm", "adopt_vm", "remove_vm", "drop_volume")
        self._tap(name, rig.net, HostError, "attach_nic", "detach_nic")
        self._tap(name, rig.pack, UnavailableError, "resolve_image")
        self._tap(name, wire, UnavailableError, "open_stream", "request")
        setattr(rig.state, "append_event", self._append(name, rig.state.append_event))  # noqa: B010
        setattr(rig.state, "append_event_nowait", self._mention(name, rig.state.append_event_nowait))  # noqa: B010
        return rig

    def sync(self, fd: int) -> None:
        """Replace `os.fsync`, which an atomic write calls first on the file and then on its directory."""
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        if not path.is_relative_to(self.folder):
            return
        node = path.relative_to(self.folder).parts[0]
        if path.is_dir():
            self._leave(self._written.pop(path, None), OSError)
        else:
            self._written[path.parent] = self._enter(node, f"write {path.stem}", OSError)

    # --- interception ---

    def _enter(self, node: str, call: str, error: type[Exception]) -> Point | None:
        if node in self._dead:
            raise error("this node is dead")
        if not self._is_watching:
            return None
        self._counts[node, call] += 1
        point = Point(node, call, self._counts[node, call])
        self.points.append(point)
        self._strike(point, error, How.REFUSED, How.STAYS_REFUSED, How.DIES_BEFORE)
        return point

    def _leave(self, point: Point | None, error: type[Exception]) -> None:
        if point is not None:
            self._strike(point, error, How.UNANSWERED, How.DIES_AFTER, How.STAYS_AWAY)

    def _strike(self, point: Point, error: type[Exception], *hows: How) -> None:
        if self._is_met(point, *hows):
            raise error(errno.EIO, FAULT) if error is OSError else error(FAULT)

    def _is_met(self, point: Point, *hows: How) -> bool:
        if self.fault is None or self.fault[1] not in hows:
            return False
        at, how = self.fault
        is_again = how is How.STAYS_REFUSED and self.has_struck and (point.node, point.call) == (at.node, at.call)
        if is_again:
            return trio.current_time() < self._struck_s + REFUSED_S
        if point != at:
            return False
        self.has_struck, self._struck_s = True, trio.current_time()
        if how in (How.DIES_BEFORE, How.DIES_AFTER, How.STAYS_AWAY):
            self._dead.add(point.node)
            self.kill(point.node)
        return True

    def _tap(self, node: str, thing: object, error: type[Exception], *names: str) -> None:
        for name in names:
            setattr(thing, name, self._through(node, name, getattr(thing, name), error))

    def _through(
        self, node: str, name: str, inner: Callable[..., Awaitable[Any]], error: type[Exception]
    ) -> Callable[..., Awaitable[Any]]:
        async def call(*args: Any, **kwargs: Any) -> Any:
            point = self._enter(node, name, error)
            had = set(self.worlds[node].disks)
            result = await inner(*args, **kwargs)
            try:
                self._leave(point, error)
            except error:
                if node not in self._dead:
                    await self._undo(node, result, had)
                raise
            if isinstance(result, FakeVm) and result not in self._tapped:
                self._tapped.add(result)
                self._tap(node, result, HostError, "stop", "pause", "resume", "send")
            if isinstance(result, FakeArrival):
                self._tap(node, result, HostError, "accept", "take", "give_up")
            return result

        return call

    async def _undo(self, node: str, made: object, had: set[str]) -> None:
        """Roll back what a failing call created."""
        if isinstance(made, FakeArrival):
            await made.give_up()
        elif isinstance(made, FakeVm):
            made.crash(FAULT)
            if VM not in had:
                self.worlds[node].disks.pop(VM, None)
                self.worlds[node].logs.pop(VM, None)

    def _append(self, node: str, inner: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def append_event(event: Event, object_id: str, *, level: Level = Level.OBSERVED) -> Any:
            point = self._enter(node, f"say {event.verb}", UnavailableError)
            try:
                done = await inner(event, object_id, level=level)
            except trio.Cancelled:
                # The caller saw the effect before the response, and stopped waiting.
                if point is not None:
                    self._is_met(point, How.UNANSWERED, How.DIES_AFTER, How.STAYS_AWAY)
                raise
            try:
                self._leave(point, UnavailableError)
            except UnavailableError:
                if node not in self._dead and event.op_class is OpClass.ORDERED:
                    # The response to an ordered operation may never arrive.
                    await trio.sleep_forever()
                raise
            return done

        return append_event

    def _mention(self, node: str, inner: Callable[[Event, str], None]) -> Callable[[Event, str], None]:
        def append_event_nowait(event: Event, object_id: str) -> None:
            point = self._enter(node, f"say {event.verb}", UnavailableError)
            inner(event, object_id)
            self._leave(point, UnavailableError)

        return append_event_nowait

    def _device_write(self, node: str, inner: Callable[[Path, str], None]) -> Callable[[Path, str], None]:
        def write(path: Path, text: str) -> None:
            point = self._enter(node, f"device {path.name}", OSError)
            inner(path, text)
            self._leave(point, OSError)

        return write

    # --- inspection ---

    def remains_on(self, name: str) -> list[str]:
        """Extend `left_on` with files, devices and reserved capacity."""
        rig, folder, host = self.rigs[name], self.folder / name, self.rigs[name].service.host_report()
        seen = {
            "device": any(gpu["vm_id"] for gpu in host["gpus"]),
            "driver": self.kernels[name].picture() != self.drivers[name],
            "room": host["free"] != msgspec.to_builtins(free_of(rig.service.capacity.current, NOTHING)),
            "snapshot": bool(self.worlds[name].snapshots),
            "arrival": VM in rig.service.context.arrivals.moves.incoming,
        }
        files = [f"{path.name}" for path in folder.glob("*/*.json") if VM in path.read_text()]
        files += [path.name for path in folder.glob("*/*.tmp")]
        return self.left_on(name) + [what for what, is_there in seen.items() if is_there] + files
