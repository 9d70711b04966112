"""Small fakes of the state and image services, with one view for all nodes and a switch for the quorum."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import trio

from formation.core.app import AppRecord
from formation.core.clock import COUNTER_BITS, Clock
from formation.core.errors import ConflictError, FormationError, UnavailableError
from formation.core.event import ClaimReleased, ClaimRenewed, ClaimTransferred, Event, NodeSharingSet, OpClass, VmClaimed
from formation.core.event.pins import Pin
from formation.core.event.vm_status import HolderEvent
from formation.core.failover import HANDED_OVER
from formation.core.ids import Digest, NodeId
from formation.core.model.copies import BackupSet
from formation.core.model.sharing import NO_SHARING, Sharing
from formation.core.model.volume import VolumeRecord
from formation.core.spec import (
    ImageRecord,
    NodeRecord,
    Placement,
    PortMap,
    Resources,
    VmPhase,
    VmRecord,
    VmSpec,
    VmStatus,
)
from formation.net.service import NetService
from formation.p2p.router.rpc import RequestHandler
from formation.p2p.transport import ByteStream, StreamHandler
from formation.pack.manifest import ImageManifest
from formation.releases import release_of
from formation.state.change_feed import Level
from formation.state.machine.claims import Claims, stop_after_ms
from formation.state.status import StateStatus, VoterStatus
from formation.vmm.dependencies import Streams
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.service import VmmService
from formation.vmm.service.assembly import build_vmm
from formation.vmm.service.basis import Basis
from tests.unit.pack.manifests import MANIFEST

VM = "vm-aaaaaaaaaaaaaaaa"
DIGEST = "sha256:" + "0" * 64
BIG = Resources(vcpus=8, memory_mib=8192, disk_gib=100)


class FakeClock:
    """A wall clock that follows trio's mock clock. `behind_s` simulates a host whose clock is wrong."""

    def __init__(self, behind_s: float = 0.0) -> None:
        self._behind_s = behind_s

    def now_ns(self) -> int:
        return int((1_000_000 + trio.current_time() - self._behind_s) * 1e9)


def spec(**changes: Any) -> VmSpec:
    base = VmSpec(
        name="web", image=DIGEST, image_name="hello", vcpus=1, memory_mib=256, disk_gib=1, publish=(PortMap(80, "tcp", 0),)
    )
    return msgspec.structs.replace(base, **changes)


def record(vm_id: str = VM, **changes: Any) -> VmRecord:
    status = VmStatus(phase=VmPhase.PENDING)
    return VmRecord(
        vm_id=vm_id, owner="did:key:z", trace_id="t" * 16, created_ms=1, spec=spec(**changes), placement=None, status=status
    )


def node(node_id: str, capacity: Resources = BIG, hypervisor: str = "fake") -> NodeRecord:
    return NodeRecord(
        node_id=node_id,
        name=f"name-{node_id}",
        addresses=(),
        public_address="127.0.0.1",
        capacity=capacity,
        hypervisor=hypervisor,
        version="0",
    )


class FakeView:
    """A state view whose records the test sets directly."""

    def __init__(self) -> None:
        self.vm_records: dict[str, VmRecord] = {}
        self.node_records: dict[str, NodeRecord] = {}
        self.image_records: dict[str, ImageRecord] = {}
        self.shared: dict[str, Sharing] = {}
        self.backup_records: dict[str, BackupSet] = {}
        self.removed_backups: set[str] = set()
        self.app_records: tuple[AppRecord, ...] = ()
        self.keys: dict[str, tuple[bytes, ...]] = {}
        self.deleted: set[str] = set()
        self.ready: set[str] = set()
        """The VMs that were reported as ready. A fake guest boots in 0 ms."""
        self.dismissed: set[str] = set()
        self.claims = Claims()
        self.last_placements: dict[str, Placement] = {}
        self.transferred: set[str] = set()
        """VMs whose placement was last changed by a transfer."""
        self.height = 0
        self.on_order: Callable[[str], None] = lambda _: None
        """Called with the id of each VM that an ordered operation concerns."""
        self.time_ms = 0
        """The spine's time, which advances when an operation is ordered."""

    def show_leases(self) -> None:
        """Update each VM's placement and expiry from the claims, as the real view does."""
        for vm_id, vm in self.vm_records.items():
            lease = self.claims.holder("placement", vm_id, self.time_ms)
            if vm.placement is None and lease is None:
                continue
            if lease is not None and (vm.placement is None or vm.placement.node_id != lease.owner):
                placement = Placement(
                    node_id=lease.owner,
                    why=HANDED_OVER if vm_id in self.transferred else lease.note,
                    hlc=lease.granted_ms << COUNTER_BITS,
                    fence=lease.fence,
                    expires_ms=lease.expires_ms,
                )
                if vm.status.phase in (VmPhase.STOPPED, VmPhase.FAILED) and vm.placement is not None:
                    # The previous holder reported that status.
                    vm = msgspec.structs.replace(vm, status=VmStatus(phase=VmPhase.PLACING))
            else:
                assert vm.placement is not None
                placement = msgspec.structs.replace(vm.placement, expires_ms=lease.expires_ms if lease else 0)
                if lease is not None:
                    placement = msgspec.structs.replace(placement, fence=lease.fence)
            self.last_placements[vm_id] = placement
            if lease is None and vm.status.phase is VmPhase.STANDBY:
                placement = None
            self.vm_records[vm_id] = msgspec.structs.replace(vm, placement=placement)

    def vms(self, level: Level = Level.CERTIFIED) -> tuple[VmRecord, ...]:
        return tuple(self.vm_records[vm_id] for vm_id in sorted(self.vm_records))

    def vm(self, vm_id: str, level: Level = Level.CERTIFIED) -> VmRecord | None:
        return self.vm_records.get(vm_id)

    def vm_is_deleted(self, vm_id: str, level: Level = Level.CERTIFIED) -> bool:
        return vm_id in self.deleted

    def claim(self, vm_id: str) -> Placement | None:
        lease = self.claims.holder("placement", vm_id, self.time_ms)
        if lease is None:
            return self.last_placements.get(vm_id)
        if (shown := self.last_placements.get(vm_id)) is not None and shown.fence == lease.fence:
            return shown
        return Placement(node_id=lease.owner, why=lease.note, hlc=0, fence=lease.fence, expires_ms=lease.expires_ms)

    def deleted_at(self, node_id: str) -> tuple[str, ...]:
        return ()

    def backup_set(self, set_id: str, level: Level = Level.CERTIFIED) -> BackupSet | None:
        return self.backup_records.get(set_id)

    def backup_sets(self, level: Level = Level.CERTIFIED) -> tuple[BackupSet, ...]:
        return tuple(self.backup_records[set_id] for set_id in sorted(self.backup_records))

    def backup_set_is_removed(self, set_id: str, level: Level = Level.CERTIFIED) -> bool:
        return set_id in self.removed_backups

    def pin(self, vm_id: str) -> Pin:
        return Pin.NONE

    def has_run(self, vm_id: str) -> bool:
        return vm_id in self.ready or (vm_id in self.vm_records and self.vm_records[vm_id].status.boot_ms > 0)

    def workflow(self, owner, name):
        return None

    def workflows(self) -> tuple[()]:
        return ()

    def apps(self) -> tuple[AppRecord, ...]:
        return self.app_records

    def volumes(self) -> tuple[VolumeRecord, ...]:
        return ()

    def volume(self, owner: str, name: str) -> None:
        return None

    def volumes_of(self, vm_id: str) -> tuple[VolumeRecord, ...]:
        return ()

    def account_keys(self, account: str) -> tuple[bytes, ...]:
        return self.keys.get(account, ())

    def ipv4_address(self, owner_id: str) -> None:
        return None

    def guest_ipv4_address(self, vm_id: str) -> None:
        return None

    def ipv4_range(self) -> None:
        return None

    def has_level(self, level: str) -> bool:
        return all(release_of(node.version) >= release_of(level) for node in self.nodes() if self.may_write(node.node_id))

    def may_write(self, node_id: str) -> bool:
        return node_id not in self.dismissed

    def nodes(self, level: Level = Level.CERTIFIED) -> tuple[NodeRecord, ...]:
        return tuple(self.node_records[n] for n in sorted(self.node_records))

    def node(self, node_id: str, level: Level = Level.CERTIFIED) -> NodeRecord | None:
        return self.node_records.get(node_id)

    def value(self, account_id: str, key: str, level: Level = Level.CERTIFIED) -> None:
        return None

    def sharing(self, node_id: str, level: Level = Level.CERTIFIED) -> Sharing:
        return self.shared.get(node_id, NO_SHARING)

    def image(self, digest: str, level: Level = Level.CERTIFIED) -> ImageRecord | None:
        return self.image_records.get(digest)


@dataclass
class FakeState:
    """One node's state service. Several share a view.

    Commutative events take effect when appended. Ordered events take effect at once if there is a quorum, and otherwise when it
    returns.
    """

    node_id: str
    view: FakeView
    clock: Clock = field(default_factory=lambda: FakeClock())
    """The voters' clock."""
    has_quorum: bool = True
    is_indispensable: bool = False
    before: FakeState | None = None
    """The service before the node restarted. Its pending operations can still be ordered until `settle`."""
    answer_delay_s: float = 0.0
    """Delay between an operation taking effect and the response."""
    loses_answers: bool = False
    """Ordered operations take effect, but the caller gets no response."""
    said: list[tuple[str, str, str]] = field(default_factory=list)
    """(verb, object id, reason)."""
    faults: dict[str, FormationError] = field(default_factory=dict)
    """The error that the next append of each verb raises."""
    _waiting: list[tuple[Event, str, trio.Event]] = field(default_factory=list)
    _voids: dict[trio.Event, str] = field(default_factory=dict)

    async def append_event(self, event: Event, object_id: str, *, level: Level = Level.OBSERVED) -> Any:
        await trio.lowlevel.checkpoint()
        if event.verb in self.faults:
            raise self.faults.pop(event.verb)
        self.said.append((event.verb, object_id, getattr(event, "reason", "")))
        done = trio.Event()
        if event.op_class is OpClass.COMMUTATIVE:
            while level is not Level.OBSERVED and not self.has_quorum:  # noqa: ASYNC110 - tests set it
                await trio.sleep(1)
            self._apply_status(event, object_id)
            return done
        assert level is Level.FINAL, "a claim must wait until it is final"
        self._waiting.append((event, object_id, done))
        if self.has_quorum:
            self.certify()
        if self.loses_answers:
            await trio.sleep_forever()
        await done.wait()
        await trio.sleep(self.answer_delay_s)
        if void := self._voids[done]:
            raise ConflictError(void)
        return done

    def append_event_nowait(self, event: Event, object_id: str) -> None:
        if event.verb in self.faults:
            raise self.faults.pop(event.verb)
        if isinstance(event, NodeSharingSet):
            self.view.shared[object_id] = event.sharing
            return
        self.said.append((event.verb, object_id, getattr(event, "reason", "")))
        self._apply_status(event, object_id)

    @property
    def is_settled(self) -> bool:
        return self.before is None

    def status(self) -> StateStatus:
        voter = VoterStatus(name="", node_id="", is_online=self.has_quorum, last_ack_age_s=None)
        known = {"voters": (voter,) * 4, "quorum_size": 3, "has_quorum": self.has_quorum, "is_voter": True, "is_level": True}
        known["is_indispensable"] = self.is_indispensable
        return StateStatus(**dict.fromkeys(StateStatus.__dataclass_fields__, 0) | known)

    def lease_deadline_s(self, space: str, key: str, *, sent_ms: int, sent_s: float) -> float | None:
        lease = self.view.claims.holder(space, key, self.view.time_ms)
        if lease is None or lease.owner != self.node_id:
            return None
        after_ms = stop_after_ms(lease, sent_ms=sent_ms, skew_ms=500)
        assert after_ms is not None
        return sent_s + after_ms / 1000

    def forget(self) -> None:
        """Drop pending operations as if they had never been stored."""
        self._waiting.clear()

    def settle(self) -> None:
        """Order the pending operations from before the restart, after those already sent since."""
        if self.before is not None:
            self.before.certify()
            self.before = None

    def certify(self) -> None:
        """Restore the quorum and order the pending operations at the current time."""
        self.has_quorum = True
        waiting, self._waiting = self._waiting, []
        for event, object_id, done in waiting:
            self.view.height += 1
            self.view.time_ms = self.clock.now_ns() // 1_000_000
            self._voids[done] = self._order(event, object_id)
            self.view.show_leases()
            done.set()
            self.view.on_order(object_id.removeprefix("placement/"))

    def _order(self, event: Event, object_id: str) -> str:
        claims, now_ms = self.view.claims, self.view.time_ms
        if isinstance(event, ClaimRenewed):
            space, _, key = object_id.partition("/")
            return claims.renew(space, key, self.node_id, now_ms=now_ms)
        if isinstance(event, ClaimReleased):
            space, _, key = object_id.partition("/")
            return claims.release(space, key, self.node_id, now_ms=now_ms)
        if isinstance(event, ClaimTransferred):
            space, _, key = object_id.partition("/")
            self.view.transferred.add(key)
            return claims.transfer(space, key, self.node_id, to=event.to, fence=(self.view.height, 0), now_ms=now_ms)
        assert isinstance(event, VmClaimed)
        if object_id not in self.view.vm_records:
            return "the vm is deleted"
        fence = (self.view.height, 0)
        self.view.transferred.discard(object_id)
        return claims.claim(
            "placement", object_id, self.node_id, ttl_ms=event.ttl_ms, note=event.why, fence=fence, now_ms=now_ms
        )

    def _apply_status(self, event: Event, vm_id: str) -> None:
        vm = self.view.vm_records.get(vm_id)
        if vm is not None and isinstance(event, HolderEvent) and vm.placement is not None:
            said = {name: getattr(event, name) for name in VmStatus.__struct_fields__ if hasattr(event, name)}
            if event.phase is None:
                del said["phase"], said["generation"], said["reason"]
            else:
                said["since_ms"] = self.clock.now_ns() // 1_000_000
            if "boot_ms" in said:
                self.view.ready.add(vm_id)
            status = msgspec.structs.replace(vm.status, **said)
            self.view.vm_records[vm_id] = msgspec.structs.replace(vm, status=status)

    def verbs(self) -> list[str]:
        """Return the verbs of the appended events, except lease renewals."""
        return [verb for verb, _, _ in self.said if verb != "claim.renewed"]


@dataclass(frozen=True)
class FakeImage:
    kernel_path: Path = Path("/kernel")
    initrd_paths: tuple[Path, ...] = ()
    layer_paths: tuple[Path, ...] = (Path("/layer"),) * len(MANIFEST.layers)
    manifest: ImageManifest = MANIFEST
    cached: bool = True
    pulled_bytes: int = 0
    pulled_from: str = ""


@dataclass
class FakePack:
    """An image service that has every image, with injectable faults and delays."""

    image: FakeImage = FakeImage()
    faults: list[Exception] = field(default_factory=list)
    delay_s: float = 0.0
    asked: list[tuple[str, tuple[str, ...]]] = field(default_factory=list)
    """(digest, holders) of each call."""

    async def resolve_image(self, digest: Digest, *, holders: Sequence[NodeId], progress: Callable[[Any], None]) -> FakeImage:
        self.asked.append((digest, tuple(holders)))
        await trio.sleep(self.delay_s)
        if self.faults:
            raise self.faults.pop(0)
        return self.image


class NoProviders:
    """Content routing without any providers."""

    def provide(self, key: bytes) -> None: ...

    def stop_providing(self, key: bytes) -> None: ...

    async def find_providers(self, key: bytes, *, count_max: int) -> tuple[NodeId, ...]:
        return ()


class NoStreams(NoProviders):
    """A network in which no node is reachable."""

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        raise UnavailableError("no streams here")

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None: ...

    async def request(self, node_id: NodeId, protocol: str, payload: bytes, *, response_size_max_bytes: int) -> bytes:
        raise UnavailableError("no streams here")

    def on_peer(self, callback: object) -> None: ...

    def serve_requests(self, protocol: str, handler: RequestHandler, *, request_size_max_bytes: int) -> None: ...


@dataclass
class Rig:
    """One node's VM manager and its dependencies."""

    service: VmmService
    state: FakeState
    view: FakeView
    pack: FakePack
    net: NetService
    hypervisor: Any


def make_rig(
    folder: Path,
    hypervisor: Hypervisor,
    *,
    node_id: str = "n1",
    view: FakeView | None = None,
    streams: Streams | None = None,
    live: Callable[[NodeId], bool] = lambda _: True,
    capacity: Resources = BIG,
    clock: FakeClock | None = None,
    host_devices: HostDevices | None = None,
) -> Rig:
    view = view or FakeView()
    view.node_records[node_id] = node(node_id, capacity)
    state, pack = FakeState(node_id, view), FakePack()
    net = NetService(data_dir=folder / "net", public_address="127.0.0.1", rng=random.Random(1))
    service = build_vmm(
        Basis(
            node_id=NodeId(node_id),
            state=state,
            pack=pack,
            net=net,
            streams=streams or NoStreams(),
            hypervisor=hypervisor,
            data_dir=folder / "vms",
            capacity=capacity,
            is_live=live,
            clock=clock or FakeClock(),
            rng=random.Random(2),
            host_devices=host_devices,
        )
    )
    return Rig(service, state, view, pack, net, hypervisor)


async def run_vmm(service, *, task_status):
    """Run a VM manager together with its copies and scaling, which a node starts as features of their own."""
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        nursery.start_soon(service.scaler.run)
        nursery.start_soon(service.copies.run)
        task_status.started(None)
