from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import IPv4Address
from pathlib import Path
from typing import IO
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio
from trio.testing import MockClock

from formation.core.clock import NS_PER_MS, SystemClock
from formation.core.crypto.wireguard_key import proven_tunnel, public_of
from formation.core.errors import HostError, QuorumError
from formation.core.spec import LOCAL_MESH_LABELS, MeshEnd, PortMap, VmPhase, VmRecord, VmStatus
from formation.net.config.acl import Networks
from formation.net.config.deleted_vms import KEEP_S
from formation.net.config.fabric import Fabric
from formation.net.config.firewall import tap_of
from formation.net.config.plan import SILENT_MS, SetPeers
from formation.net.linux.netlink import ANSWER_DEADLINE_S
from formation.net.mesh import JOIN_ATTEMPT_COUNT_MAX, PORT, SWEEP_S, MeshService
from formation.net.wireguard.device import Device, Peer, PortTakenError
from formation.supervision import Faults
from formation.testing.fabric import FakeFabric
from tests.unit.net.mesh_values import NETWORK, member, vm, vm_id

OWN, OTHER = member(1), member(2)


class Rig:
    """A node with a fake fabric."""

    def __init__(self, folder: Path, *, taken: int = 0) -> None:
        self.folder = folder
        self.fabric = FakeFabric()
        self.taken = taken
        self.vms: list[VmRecord] = []
        self.own, self.other = OWN.record(), OTHER.record()
        self.secrets: list[bytes] = []
        self.networks = Networks()
        self.ipv4: dict[str, IPv4Address] = {}
        self.published: dict[str, frozenset[int]] = {}

    def make_fabric(self, secret: bytes, port: int) -> Fabric:
        if port < PORT + self.taken:
            raise PortTakenError("it is taken")
        self.secrets.append(secret)
        return self.fabric

    def service(self, *, port: int = 0, attached: tuple[str, ...] = ()) -> MeshService:
        return MeshService(
            data_dir=self.folder,
            network_id=NETWORK,
            node_id=OWN.node_id,
            nodes=lambda: [self.own, self.other],
            vms=lambda: self.vms,
            networks=self.networks,
            clock=SystemClock(),
            port=port,
            make_fabric=self.make_fabric,
            attached=attached,
            ipv4_address=self.ipv4.get,
            published=lambda _attached: dict(self.published),
        )


@asynccontextmanager
async def running(service: MeshService) -> AsyncIterator[MeshService]:
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        yield service
        nursery.cancel_scope.cancel()


async def test_attach_returns_once_the_tap_exists(tmp_path: Path, autojump_clock: MockClock) -> None:
    """The next reconciliation removes detached taps, and peers follow the state."""
    rig = Rig(tmp_path)
    async with running(rig.service()) as mesh:
        assert (await rig.fabric.observe()).peers.keys() == {OTHER.peer_key}
        rig.vms = [vm("a", "ann", OWN.node_id), vm("b", "ann", OTHER.node_id)]
        nic = await mesh.attach(vm_id("a"))
        assert nic is not None
        assert nic == await mesh.attach(vm_id("a"))
        seen = await rig.fabric.observe()
        assert (nic.address, seen.taps) == (mesh.vm_address(vm_id("a")), frozenset({tap_of(vm_id("a"))}))
        assert len(seen.peers[OTHER.peer_key].addresses) == 2
        mesh.detach_nowait(vm_id("a"))
        await trio.sleep(1)
        assert (await rig.fabric.observe()).taps == set()
        rig.fabric.done.clear()
        await trio.sleep(SWEEP_S * 3)
        assert rig.fabric.done == []


def published_vm(rig: Rig, name: str, node_id: str, *, phase: VmPhase = VmPhase.RUNNING) -> None:
    record = vm(name, "ann", node_id)
    spec = msgspec.structs.replace(record.spec, publish=(PortMap(80, "tcp", 0),))
    rig.vms.append(msgspec.structs.replace(record, spec=spec, status=VmStatus(phase=phase)))
    rig.ipv4[record.vm_id], rig.published[record.vm_id] = IPv4Address("10.213.0.7"), frozenset({80})


async def delete_last_vm(rig: Rig, mesh: MeshService) -> None:
    deleted = rig.vms.pop().vm_id
    del rig.ipv4[deleted], rig.published[deleted]
    mesh.reconcile_nowait()
    await trio.sleep(1)


@pytest.mark.parametrize("role", ["holder", "ingress", "neighbour"])
async def test_a_deleted_vm_stays_on_the_mesh_while_it_is_drained(tmp_path: Path, autojump_clock: MockClock, role: str) -> None:
    rig = Rig(tmp_path)
    if role == "neighbour":
        rig.vms.append(vm("d", "ann", OWN.node_id))
    published_vm(rig, "w", OWN.node_id if role == "holder" else OTHER.node_id)
    attached = {"holder": (vm_id("w"),), "ingress": (), "neighbour": (vm_id("d"),)}[role]
    async with running(rig.service(attached=attached)) as mesh:
        assert "10.213.0.7" in repr(await rig.fabric.observe())
        rig.fabric.done.clear()
        await delete_last_vm(rig, mesh)
        await trio.sleep(KEEP_S - 2)
        assert rig.fabric.done == []
        await trio.sleep(SWEEP_S + 2)
        assert "10.213.0.7" not in repr(await rig.fabric.observe())


@pytest.mark.parametrize("why", ["it was stopped", "its address is reused"])
async def test_a_deleted_vm_leaves_the_mesh_at_once(tmp_path: Path, autojump_clock: MockClock, why: str) -> None:
    rig = Rig(tmp_path)
    published_vm(rig, "w", OTHER.node_id, phase=VmPhase.STOPPED if why == "it was stopped" else VmPhase.RUNNING)
    async with running(rig.service()) as mesh:
        assert len((await rig.fabric.observe()).peers[OTHER.peer_key].addresses) == 3
        if why == "its address is reused":
            rig.ipv4[OWN.node_id] = rig.ipv4[vm_id("w")]
        await delete_last_vm(rig, mesh)
        assert len((await rig.fabric.observe()).peers[OTHER.peer_key].addresses) == 1


async def test_the_fabric_survives_a_restart_while_vms_run(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Without VMs it is removed when the node stops."""
    rig = Rig(tmp_path)
    rig.vms = [vm("a", "ann", OWN.node_id)]
    async with running(rig.service()) as mesh:
        await mesh.attach(vm_id("a"))
        end = mesh.end
    rig.fabric.done.clear()
    async with running(rig.service(attached=(vm_id("a"),))) as mesh:
        assert (mesh.end, rig.fabric.done) == (end, [])
        mesh.detach_nowait(vm_id("a"))
    assert (await rig.fabric.observe()).peers == {}


async def test_only_a_node_that_had_wireguards_usual_port_uses_it(tmp_path: Path) -> None:
    """A VPN server needs that port, but the firewalls and routers of an existing node name it."""
    async with running(Rig(tmp_path).service()) as mesh:
        assert mesh.end is not None
        assert mesh.end.port == 4700
    for taken, port in ((0, 51820), (51821 - PORT, 51821)):
        next(tmp_path.rglob("tunnel.port")).write_text("51820")
        async with running(Rig(tmp_path, taken=taken).service()) as mesh:
            assert mesh.end is not None
            assert mesh.end.port == port


async def test_the_key_and_the_first_free_port_are_kept_across_restarts(tmp_path: Path) -> None:
    """A configured port has no fallback."""
    rig = Rig(tmp_path, taken=2)
    async with running(rig.service()) as mesh:
        assert mesh.end is not None
        assert mesh.end.port == PORT + 2
        assert proven_tunnel(OWN.node_id, key=mesh.end.key, proof=mesh.end.proof) == public_of(rig.secrets[0])
        first = mesh.end
    rig.taken = 0
    async with running(rig.service()) as mesh:
        assert mesh.end == first
    rig.taken = 2
    async with running(rig.service(port=PORT)) as mesh:
        assert mesh.end is None
        assert mesh.lack is not None
        assert "already in use" in mesh.lack.message
        assert await mesh.attach(vm_id("a")) is None
        with pytest.raises(HostError, match="already in use"):
            await mesh.peers()


async def test_the_node_runs_without_the_mesh_if_the_host_lacks_support(tmp_path: Path) -> None:
    rig = Rig(tmp_path)

    async def start() -> None:
        raise FileNotFoundError(2, "No such file or directory", "/proc/sys/net/ipv6")

    rig.fabric.start = start  # type: ignore[method-assign]
    async with running(rig.service()) as mesh:
        assert str(mesh.lack) == "/proc/sys/net/ipv6: No such file or directory"
        assert await mesh.attach(vm_id("a")) is None


@pytest.mark.parametrize("error", [HostError("the kernel did not respond"), TimeoutError("timed out")])
@pytest.mark.parametrize(
    ("failure_count", "failure_s", "has_joined"),
    [(JOIN_ATTEMPT_COUNT_MAX - 1, ANSWER_DEADLINE_S, True), (JOIN_ATTEMPT_COUNT_MAX, ANSWER_DEADLINE_S, False), (1, 0, False)],
)
async def test_a_busy_machine_gets_several_attempts(tmp_path, autojump_clock, error, failure_count, failure_s, has_joined):
    rig = Rig(tmp_path)
    errors, start = [error] * failure_count, rig.fabric.start

    async def start_late():
        if errors:
            await trio.sleep(failure_s)
            raise errors.pop()
        await start()

    rig.fabric.start = start_late
    async with running(rig.service()) as mesh:
        assert (mesh.lack is None, await mesh.attach(vm_id("a")) is not None) == (has_joined, has_joined)


async def test_a_node_without_wireguard_attaches_vms_and_advertises_no_tunnel(tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    rig.fabric.tunnel_error = HostError("no WireGuard")
    rig.vms = [vm("a", "ann", OWN.node_id), vm("b", "ann", OTHER.node_id)]
    async with running(rig.service()) as mesh:
        assert await mesh.attach(vm_id("a")) is not None
        assert (mesh.end, mesh.labels, str(mesh.lack)) == (None, LOCAL_MESH_LABELS, "no WireGuard")
        assert (await rig.fabric.observe()).peers == {}
        assert await mesh.ingress_peers() == {OWN.node_id}


async def test_an_expired_lease_keeps_a_vms_routes(tmp_path: Path) -> None:
    """The guest keeps running while its node's process is down."""
    rig = Rig(tmp_path)
    for letter, who in (("a", OWN), ("b", OTHER)):
        record = vm(letter, "ann", who.node_id)
        assert record.placement is not None
        rig.vms.append(msgspec.structs.replace(record, placement=msgspec.structs.replace(record.placement, expires_ms=0)))
    async with running(rig.service(attached=(vm_id("a"),))) as mesh:
        seen = await rig.fabric.observe()
        assert [str(address) for _, address in seen.routes] == [mesh.vm_address(vm_id("a"))]
        assert mesh.vm_address(vm_id("b")) in map(str, seen.peers[OTHER.peer_key].addresses)


@pytest.mark.parametrize(
    ("version", "silent_ms", "is_usable"),
    [("0.2.0", 0, True), ("0.1.0", 0, False), pytest.param("0.2.0", 190_000, True, id="idle"), ("0.2.0", SILENT_MS, False)],
)
async def test_the_ingress_uses_only_live_tunnels_to_upgraded_nodes(
    tmp_path: Path, version: str, silent_ms: int, is_usable: bool
) -> None:
    rig = Rig(tmp_path)
    rig.other = msgspec.structs.replace(rig.other, version=version)

    async def read_device() -> Device:
        return Device(peers={OTHER.peer_key: Peer(heard_ms=SystemClock().now_ns() // NS_PER_MS - silent_ms)})

    rig.fabric.read_device = read_device  # type: ignore[method-assign]
    async with running(rig.service()) as mesh:
        assert (OTHER.node_id in await mesh.ingress_peers()) is is_usable


async def test_a_failed_change_is_reported_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """`attach` fails meanwhile, so a VM does not boot without its interface."""
    rig = Rig(tmp_path)
    async with running(rig.service()) as mesh:
        apply = rig.fabric.apply

        async def refuse(_: object) -> None:
            raise HostError("no")

        rig.fabric.apply = refuse  # type: ignore[assignment]
        rig.vms = [vm("a", "ann", OWN.node_id)]
        with pytest.raises(HostError, match="no"):
            await mesh.attach(vm_id("a"))
        mesh.reconcile_nowait()
        await trio.sleep(1)
        assert str(mesh.lack) == "no"
        rig.fabric.apply = apply  # type: ignore[method-assign]
        await trio.sleep(5)
        assert str(mesh.lack) == "None"
        assert not any(
            isinstance(change, SetPeers) and any(peer.is_gone for peer in change.changes) for change in rig.fabric.done
        )


async def test_key_rotation_without_quorum_keeps_the_old_key(tmp_path: Path, autojump_clock: MockClock) -> None:
    """The device uses the key that peers know, also after a restart, until the state has the new one."""
    rig, told = Rig(tmp_path), []

    async def tell(end: MeshEnd) -> None:
        told.append((end, rig.fabric.secret))
        raise QuorumError("nobody hears")

    async def secret_after_a_look(mesh: MeshService) -> bytes:
        await mesh.attach(vm_id("a"))
        return rig.fabric.secret

    async with running(rig.service()) as mesh:
        with pytest.raises(QuorumError):
            await mesh.rotate_key(tell)
        ((end, new),), (old,) = told, rig.secrets
        assert proven_tunnel(OWN.node_id, key=end.key, proof=end.proof) == public_of(new) != public_of(old)
        assert await secret_after_a_look(mesh) == old
        await trio.sleep(2 * SWEEP_S)
        assert told[-1] == (end, old)
    async with running(rig.service()) as mesh:
        assert (mesh.end, await secret_after_a_look(mesh)) == (end, old)
        rig.own = msgspec.structs.replace(rig.own, mesh=end)
        assert await secret_after_a_look(mesh) == new
    async with running(rig.service()):
        assert rig.secrets[-1] == new
    assert len(list(tmp_path.glob("*.key"))) == 1


async def test_path_discovery_restarts_with_the_rotated_key(
    tmp_path: Path, autojump_clock: MockClock, task_faults: IO[str]
) -> None:
    rig, secrets = Rig(tmp_path), []

    async def find_paths(_fabric: Fabric, *, secret: bytes, **_: object) -> None:
        secrets.append(secret)
        if len(secrets) == 1:
            await is_rotated.wait()
            raise KeyError

    async def tell(end: MeshEnd) -> None:
        rig.own = msgspec.structs.replace(rig.own, mesh=end)

    mesh, is_rotated = rig.service(), trio.Event()
    mesh.paths = Mock(run=find_paths, relay=AsyncMock(), endpoints=dict)
    with Faults().collecting():
        async with running(mesh):
            await trio.sleep(1)
            await mesh.rotate_key(tell)
            is_rotated.set()
            await trio.sleep(SWEEP_S)
    assert task_faults.read() == "mesh paths: KeyError\n"
    assert secrets[0] != secrets[1] == rig.fabric.secret
