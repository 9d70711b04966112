"""Reconciles this node's part of the mesh with the replicated state.

Rules: (1) a state change only triggers a reconciliation, and a missed one is caught within `SWEEP_S`; (2) the mesh outlives
this process as guests do, and is removed only on a clean exit without VMs; (3) a machine that cannot join still runs VMs with
user-mode networking, and reports the reason; (4) a machine without WireGuard connects its own VMs, and advertises no tunnel.

Key rotation: the new key is written to disk before it is announced, and the old one is kept until the state has the new one, so
after any crash the node has the key that its peers expect. The device switches just before the announcement. WireGuard still
decrypts the old sessions and queues outgoing packets (128 per peer) until a peer learns the key and handshakes. If the
announcement gets no quorum, the device returns to the old key until it does.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import InitVar, dataclass
from hashlib import sha256
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.crypto.keys import KeyPair, read_key_file, write_key_file
from formation.core.crypto.wireguard_key import prove_tunnel, public_of, tunnel_secret
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.ids import NetworkId, NodeId
from formation.core.model.workload.gate import Gates
from formation.core.spec import LOCAL_MESH_LABELS, MeshEnd, NodeRecord, VmRecord
from formation.net.config.acl import Networks
from formation.net.config.deleted_vms import DeletedVms
from formation.net.config.external_peers import Devices, record_of_device
from formation.net.config.fabric import Fabric
from formation.net.config.firewall import Grant, held_addresses, local_taps, tap_of
from formation.net.config.ipam import name_server_address, node_address, vm_address_text, vm_prefix
from formation.net.config.plan import MTU, SILENT_MS, derive, plan, recorded_address_of, tunnel_endpoint_of, tunnel_of
from formation.net.config.visitor_rules import Visits
from formation.net.linux.icmp import ping_through
from formation.net.nat.peer import PeerEnd
from formation.net.nat.service import PathService
from formation.net.wireguard.device import Peer, PortTakenError
from formation.releases import Capability
from formation.supervision import TaskStatus, supervise

log = structlog.get_logger(__name__)

PORT = 4700
"""The number of the peers' TCP port. A second node on the same machine takes the next one."""
# Before version 0.5.0, nodes took WireGuard's usual port, which VPN servers need. They keep it, because firewalls name it.
_FORMER_PORT = 51_820
# Ports to try; more than the number of nodes on one machine.
PORT_COUNT = 100
# Debounces bursts of changes, such as a VM's request, claim and status.
PAUSE_S = 0.1
# The periodic reconciliation repairs drift and resets silent peers' endpoints. It costs a few milliseconds.
SWEEP_S = 20.0
# The delay after a failure, which usually means a busy machine.
RETRY_S = 2.0
# A machine that lacks something fails at once. A slower failure is a timeout, as on a small machine that is still booting.
SLOW_FAILURE_S_MIN = 4.0
# The node's start waits for these attempts, because a VM that boots without the mesh stays without it.
JOIN_ATTEMPT_COUNT_MAX = 6
_REMOVE_DEADLINE_S = 4.0
_KEY_FILE, _NEXT_KEY_FILE, _PORT_FILE = "tunnel.key", "tunnel-next.key", "tunnel.port"


class MeshNic(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM's second network interface, which connects it to the mesh."""

    address: str
    """The VM's IPv6 address, which is the same on every node."""
    prefix: str
    """The prefix of all VMs, which is routed through this interface."""
    mac: str
    tap: str
    namespace: str
    """The path of the network namespace that holds the tap."""
    name_server: str = ""
    """The address of the node's DNS server."""
    ipv4: str = ""
    """The VM's IPv4 address when the interface was attached, without a prefix length; empty if it had none."""
    ipv4_prefix: str = ""
    """The range of all IPv4 addresses, which is routed through this interface; empty if `ipv4` is."""


@dataclass(eq=False, repr=False, kw_only=True)
class MeshService:
    """Keeps one node on the mesh."""

    data_dir: Path
    """The directory for the tunnel key and port."""
    network_id: NetworkId
    node_id: NodeId
    nodes: Callable[[], Iterable[NodeRecord]]
    """Returns the nodes that may currently join the mesh."""
    vms: Callable[[], Iterable[VmRecord]]
    """Returns all VMs."""
    networks: Networks
    """The owners' network settings; call `reconcile_nowait` after changing them."""
    clock: Clock
    port: int
    """The UDP port; 0 selects the default, or another if that is in use."""
    make_fabric: Callable[[bytes, int], Fabric] | None
    """Creates the fabric from a Curve25519 key and a port, or raises HostError; None disables the mesh."""
    attached: InitVar[Iterable[str]] = ()
    """The VMs that had an interface before the node restarted."""
    paths: PathService | None = None
    """NAT traversal; with None, only nodes reachable at their recorded address get a tunnel."""
    devices: Devices | None = None
    """The devices of this gateway; call `reconcile_nowait` after changing them."""
    ipv4_address: Callable[[str], IPv4Address | None] = lambda _owner_id: None
    """Returns the IPv4 address of a VM or node, if it has one."""
    ipv4_range: Callable[[], IPv4Network | None] = lambda: None
    """Returns the range of those addresses, if the cluster has one."""
    published: Callable[[Collection[str]], Mapping[str, frozenset[int]]] = lambda _attached: {}
    """Given the attached VMs, returns the ports to open to the ingress by VM id."""

    def __post_init__(self, attached: Iterable[str]) -> None:
        self._attached = set(attached)
        self.grants: Callable[[], Collection[Grant]] = frozenset
        """Returns the routed ports to open."""
        self.visits: Callable[[], Visits] = Visits
        self.gates: Callable[[], Gates] = dict
        self.on_held: Callable[[frozenset[str]], None] = lambda _: None
        """Called after each reconciliation, with the addresses for which the firewall holds new connections."""
        self._deleted = DeletedVms()
        self._secret = b""
        """The key that the WireGuard device currently uses."""
        self._keys: list[KeyPair] = []
        """The key in the replicated state, followed by the next key during a rotation."""
        self._is_rotating = False
        self._tell: Callable[[MeshEnd], Awaitable[None]] | None = None
        self._clients: Mapping[str, VmRecord] = {}
        """This node's VMs and devices, by address."""
        self.name_server = str(name_server_address(self.network_id))
        self._fabric: Fabric | None = None
        self._lock = trio.Lock()
        self._changed = trio.Event()
        self.end: MeshEnd | None = None
        """The key and port to publish to peers; None if this node has no tunnels."""
        self.is_held = False
        """Whether a process that outlives the node uses the namespace, so that it must not be removed on exit."""
        self._error: FormationError | None = None

    @property
    def lack(self) -> FormationError | None:
        """The error that prevented joining, failed the last reconciliation or prevents tunnels; None if healthy."""
        return self._error or (self._fabric.tunnel_error if self._fabric is not None else None)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Join the mesh and reconcile until cancelled. A node that does not join still relays for the others."""
        async with trio.open_nursery() as nursery:
            if self.paths is not None:
                nursery.start_soon(supervise, "mesh relay", self.paths.relay.run)
            await self._take_part(task_status)

    async def _take_part(self, task_status: TaskStatus[None]) -> None:
        if self.make_fabric is None:
            task_status.started(None)
            return
        try:
            with _host_errors():
                self._fabric = await self._start(self.make_fabric)
        except FormationError as exc:
            self._error = exc
            log.warning("mesh.not_joined", reason=exc.message, hint=exc.hint)
            task_status.started(None)
            return
        try:
            await self._reconcile_once()
            task_status.started(None)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(supervise, "mesh device", self._watch, self._fabric)
                if self.paths is not None and self.end is not None:
                    nursery.start_soon(supervise, "mesh paths", self._find_paths, self.paths, self._fabric, self.end.port)
                await supervise("mesh", self._follow)
        finally:
            if not self._attached and not self.is_held:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + _REMOVE_DEADLINE_S):
                    await self._remove(self._fabric)

    def reconcile_nowait(self) -> None:
        """Request a reconciliation."""
        self._changed.set()

    async def reconcile(self) -> None:
        """Reconcile now. Raises `HostError`, also if this node has failed to join a mesh that its VMs may still use."""
        if self._fabric is not None:
            await self._reconcile(self._fabric)
        elif self._error is not None:
            raise HostError(f"the mesh is down: {self._error.message}", hint=self._error.hint)

    async def attach(self, vm_id: str, app_vm_id: str = "") -> MeshNic | None:
        """Create a VM's interface, or return None if this node is not on the mesh. Idempotent.

        Args:
          app_vm_id: for a container, the VM whose interface it uses for as long as that VM is attached.

        Raises:
          HostError: the kernel rejected a change.
        """
        if self._fabric is None:
            return None
        if not app_vm_id:
            self._attached.add(vm_id)
        await self._reconcile(self._fabric)
        ipv4 = self.ipv4_address(vm_id)
        return MeshNic(
            address=self.vm_address(vm_id),
            prefix=str(vm_prefix(self.network_id)),
            mac=mac_of(app_vm_id or vm_id, device=1),
            tap=tap_of(app_vm_id or vm_id),
            namespace=str(self._fabric.namespace),
            name_server=self.name_server,
            ipv4="" if ipv4 is None else str(ipv4),
            ipv4_prefix="" if ipv4 is None else str(self.ipv4_range()),
        )

    async def plug(self, vm_id: str, namespace: Path | None) -> None:
        """Put an attached VM's interface into the network namespace of an app on the host; None: make it a tap again.

        Raises:
          HostError: the kernel rejected a change.
        """
        if self._fabric is not None and vm_id in self._attached:
            async with self._lock:
                with _host_errors():
                    await self._fabric.plug(tap_of(vm_id), namespace, mac=mac_of(vm_id, device=1))
                    await self._make_as_wanted(self._fabric)

    def detach_nowait(self, vm_id: str) -> None:
        """Schedule the removal of a VM's interface. Idempotent."""
        if vm_id in self._attached:
            self._attached.remove(vm_id)
            self._changed.set()

    async def rotate_key(self, tell: Callable[[MeshEnd], Awaitable[None]]) -> None:
        """Rotate the tunnel key.

        Args:
          tell: certifies the new key in this node's record, or fails quickly; it is retried until the state has the key.

        Raises:
          HostError: this node is not on the mesh, or the key cannot be written.
          ConflictError: a rotation is already in progress.
        """
        if self._fabric is None or self.end is None:
            raise self.lack or HostError("this node is not on the mesh", hint="formation doctor")
        if self._is_rotating:
            raise ConflictError("the tunnel key is already being rotated", hint="try again in a moment")
        self._is_rotating, self._tell = True, tell
        try:
            async with self._lock:
                self._keys[1:] = [await trio.to_thread.run_sync(_load_key, self.data_dir / _NEXT_KEY_FILE)]
                self.end = self._end_at(self.end.port)
            await self._reconcile(self._fabric)
            await tell(self.end)
        finally:
            self._is_rotating = False
            self._changed.set()

    @property
    def device_count(self) -> int:
        """The number of devices of this gateway. Each has this node's key in its configuration file."""
        return len(self._joined())

    def client_at(self, address: str) -> VmRecord | None:
        """Return the local VM or device at an IPv4 or IPv6 address. The firewall has verified a packet's source address."""
        return self._clients.get(address)

    async def peers(self) -> list[tuple[NodeRecord, Peer | None]]:
        """Return every other node on the mesh, with the state of its tunnel.

        Raises:
          HostError: this node is not on the mesh, or the WireGuard device does not respond.
        """
        if self._fabric is None:
            raise self.lack or HostError("this node is not on the mesh", hint="formation doctor")
        there = await self.tunnels()
        known = ((node, tunnel_of(node)) for node in self.nodes() if node.node_id != self.node_id)
        return [(node, there.get(key)) for node, key in known if key is not None]

    async def tunnels(self) -> Mapping[bytes, Peer]:
        """Return the tunnels to nodes and devices by public key; empty if this node is not on the mesh.

        Raises:
          HostError: the WireGuard device does not respond.
        """
        with _host_errors():
            return (await self._fabric.read_device()).peers if self._fabric is not None else {}

    async def ingress_peers(self) -> frozenset[str]:
        """Return the ids of the nodes, including this one, whose guests the ingress can now reach over the mesh."""
        if self._fabric is None:
            return frozenset()
        try:
            peers = await self.peers()
        except FormationError:
            peers = []
        heard_ms_min = self.clock.now_ns() // NS_PER_MS - SILENT_MS
        live = (node for node, peer in peers if peer is not None and peer.heard_ms > heard_ms_min)
        return frozenset((self.node_id, *(node.node_id for node in live if Capability.MESH_INGRESS.is_in(node.version))))

    @property
    def namespace(self) -> Path | None:
        """The mesh's network namespace; None if this node is not on the mesh."""
        return self._fabric.namespace if self._fabric is not None else None

    @property
    def labels(self) -> Mapping[str, str]:
        """The node labels that advertise a mesh without tunnels."""
        return LOCAL_MESH_LABELS if self._fabric is not None and self.end is None else {}

    @property
    def tunnel_key(self) -> bytes:
        """This node's Curve25519 tunnel public key. Valid only while it is on the mesh."""
        return public_of(self._secret)

    async def ping(self, node_id: NodeId, is_full: bool = False) -> float:
        """Return the round-trip time in seconds through the tunnel to another node. The caller sets the timeout.

        Args:
          is_full: whether the packets have the full size of the mesh's MTU.

        Raises:
          HostError: this node is not on the mesh, or the packet cannot be sent.
        """
        if self._fabric is None or self.end is None:
            raise self.lack or HostError("this node is not on the mesh", hint="formation doctor")
        return await ping_through(
            self._fabric.namespace, node_address(self.network_id, node_id), size_bytes=MTU if is_full else 0
        )

    def vm_address(self, vm_id: str) -> str:
        """Return a VM's mesh address, whether or not it is attached."""
        return vm_address_text(self.network_id, vm_id)

    def node_address(self, node_id: str) -> str:
        """Return a node's mesh address, whether or not it is on the mesh."""
        return str(node_address(self.network_id, node_id))

    async def _start(self, make_fabric: Callable[[bytes, int], Fabric]) -> Fabric:
        """Join the mesh on the previously used port, or on another free one."""
        names = (_KEY_FILE, _NEXT_KEY_FILE) if (self.data_dir / _NEXT_KEY_FILE).exists() else (_KEY_FILE,)
        self._keys = [await trio.to_thread.run_sync(_load_key, self.data_dir / name) for name in names]
        secret = self._secret = tunnel_secret(self._keys[0])
        first = self.port or stored_port(self.data_dir) or PORT
        for port in (first, *(() if self.port else usual_ports(first))):
            try:
                fabric = make_fabric(secret, port)
                await _start_with_retries(fabric)
                break
            except PortTakenError:
                log.info("mesh.port_taken", port=port)
        else:
            raise HostError(f"UDP port {first} is already in use", hint="choose another port with node.mesh_port")
        if (error := fabric.tunnel_error) is not None:
            log.warning("mesh.local_only", reason=error.message, hint=error.hint)
            return fabric
        await trio.to_thread.run_sync(_write_port, self.data_dir / _PORT_FILE, port)
        self.end = self._end_at(port)
        log.info("mesh.joined", address=self.node_address(self.node_id), port=port)
        return fabric

    def _end_at(self, port: int) -> MeshEnd:
        return MeshEnd(key=self._keys[-1].public_key, proof=prove_tunnel(self._keys[-1], self.node_id), port=port)

    def _choose_key(self, fabric: Fabric, nodes: Iterable[NodeRecord]) -> None:
        if len(self._keys) == 1:
            return
        if any(node.node_id == self.node_id and node.mesh == self.end for node in nodes):
            # If a crash undoes this rename, it is repeated after the restart.
            (self.data_dir / _NEXT_KEY_FILE).replace(self.data_dir / _KEY_FILE)
            del self._keys[0]
            log.info("mesh.key_rotated")
        self._secret = tunnel_secret(self._keys[-1 if self._is_rotating else 0])
        fabric.use_key(self._secret)
        if self.paths is not None:
            self.paths.use_key(self._secret)

    async def _follow(self) -> None:
        while True:
            with trio.move_on_after(SWEEP_S if self._error is None else RETRY_S):
                await self._changed.wait()
                await trio.sleep(PAUSE_S)
            self._changed = trio.Event()
            await self._reconcile_once()
            if len(self._keys) > 1 and not self._is_rotating and self._tell is not None and self.end is not None:
                # Finish the rotation now; otherwise it would take effect unexpectedly at a later start.
                with suppress(FormationError):
                    await self._tell(self.end)

    async def _find_paths(self, paths: PathService, fabric: Fabric, port: int) -> None:
        """Read the key at each start, because it may have been rotated since the first."""
        await paths.run(fabric, secret=self._secret, port=port, ping=self.ping)

    async def _watch(self, fabric: Fabric) -> None:
        """Trigger a reconciliation as soon as the WireGuard process exits."""
        while True:
            await fabric.ended()
            log.warning("mesh.interrupted")
            self._changed.set()
            await trio.sleep(RETRY_S)

    async def _reconcile_once(self) -> None:
        assert self._fabric is not None
        try:
            await self._reconcile(self._fabric)
        except FormationError as exc:
            self._error = exc
            log.warning("mesh.not_as_wanted", reason=exc.message)

    async def _reconcile(self, fabric: Fabric) -> None:
        async with self._lock:
            with _host_errors():
                await self._make_as_wanted(fabric)
            self._error = None

    async def _make_as_wanted(self, fabric: Fabric) -> None:
        nodes = tuple(self.nodes()) if fabric.tunnel_error is None else ()
        self._choose_key(fabric, nodes)
        await fabric.start()
        if self.paths is not None:
            self.paths.set_peers(self._ends(nodes))
            helpers = (node for node in nodes if node.mesh is None and node.node_id != self.node_id)
            self.paths.set_helpers({NodeId(node.node_id): recorded_address_of(node) for node in helpers})
        devices = self._joined()
        published, grants = self.published(local_taps(self._attached, self.vms() if self._attached else ())), self.grants()
        # A node without VMs, devices or ingress backends does not need to read the cluster's VMs.
        if self._attached or devices or published or grants or self._deleted.has_ingress_ports:
            vms = (*self.vms(), *map(record_of_device, self.networks.devices()))
        else:
            vms, self._deleted = (), DeletedVms()
        node_ids = (self.node_id, *(node.node_id for node in nodes))
        kept = self._deleted.update(
            vms, node_ids=node_ids, ipv4_of=self.ipv4_address, published=published, now_s=trio.current_time()
        )
        vms += tuple(vm.record for vm in kept.values())
        published = {**published, **{vm_id: vm.ingress_ports for vm_id, vm in kept.items() if vm.ingress_ports}}

        def ipv4_of(owner_id: str) -> IPv4Address | None:
            return kept[owner_id].ipv4 if owner_id in kept else self.ipv4_address(owner_id)

        taps = local_taps(self._attached, vms)
        here = [vm for vm in vms if vm.vm_id in taps or vm.vm_id in devices]
        self._clients = {str(ip): vm for vm in here for ip in (self.vm_address(vm.vm_id), ipv4_of(vm.vm_id)) if ip}
        wanted = derive(
            own_id=self.node_id,
            network_id=self.network_id,
            nodes=nodes,
            vms=vms,
            attached=self._attached,
            networks=self.networks,
            endpoints=self.paths.endpoints() if self.paths is not None else {},
            devices=devices,
            ipv4_of=ipv4_of,
            ipv4_range=self.ipv4_range() if fabric.tunnel_error is None else None,
            published=published,
            grants=grants,
            visits=self.visits(),
            gates=self.gates(),
        )
        changes = plan(wanted, await fabric.observe(), now_ms=self.clock.now_ns() // NS_PER_MS)
        if changes:
            log.debug("mesh.changes", changes=[type(change).__name__ for change in changes])
            await fabric.apply(changes)
        self.on_held(held_addresses(wanted.policy))

    def _joined(self) -> Mapping[str, bytes]:
        if self.devices is None or self.end is None:
            return {}
        # WireGuard cannot have itself as a peer, so a device that claims this node's key gets no tunnel.
        return {vm_id: key for vm_id, key in self.devices.tunnels().items() if key != self.tunnel_key}

    def _ends(self, nodes: Iterable[NodeRecord]) -> dict[NodeId, PeerEnd]:
        known = ((node, tunnel_of(node)) for node in nodes if node.node_id != self.node_id)
        return {
            NodeId(node.node_id): PeerEnd(tunnel=key, place=tunnel_endpoint_of(node)) for node, key in known if key is not None
        }

    async def _remove(self, fabric: Fabric) -> None:
        try:
            with _host_errors():
                await fabric.remove()
        except FormationError as exc:
            log.warning("mesh.not_removed", reason=exc.message, hint="formation net clean")


async def _start_with_retries(fabric: Fabric) -> None:
    """Start a fabric, and try again after a timeout. Raises HostError."""
    for attempt in range(1, JOIN_ATTEMPT_COUNT_MAX + 1):
        began_s = trio.current_time()
        try:
            with _host_errors():
                await fabric.start()
            break
        except HostError as exc:
            if isinstance(exc, PortTakenError) or trio.current_time() - began_s < SLOW_FAILURE_S_MIN:
                raise
            if attempt == JOIN_ATTEMPT_COUNT_MAX:
                raise HostError(exc.message, hint=f"{exc.hint}; then restart the node") from exc
            log.warning("mesh.join_retried", reason=exc.message)
        await trio.sleep(RETRY_S)


@contextmanager
def _host_errors() -> Iterator[None]:
    """Convert OSError, such as missing IPv6 or too many open files, to HostError, so that it does not crash the node."""
    try:
        yield
    except OSError as exc:
        raise HostError(f"{exc.filename or 'this machine'}: {exc.strerror or exc}", hint="see the node's log") from exc


def mac_of(vm_id: str, *, device: int) -> str:
    """Return the stable MAC address of one of a VM's network interfaces."""
    # 52:54:00 is QEMU's customary prefix of locally administered addresses.
    return f"52:54:{device:02x}:" + ":".join(f"{byte:02x}" for byte in sha256(vm_id.encode()).digest()[:3])


def _load_key(path: Path) -> KeyPair:
    try:
        return read_key_file(path)
    except NotFoundError:
        key = KeyPair.generate()
        write_key_file(path, key)
        return key


def stored_port(data_dir: Path) -> int:
    """Return the port that the mesh with this directory last used, or 0 if it has never had one."""
    return _read_port(data_dir / _PORT_FILE)


def usual_ports(port: int) -> range:
    """Return the ports from which a node takes the first free one, given the one that it has used."""
    former = range(_FORMER_PORT, _FORMER_PORT + PORT_COUNT)
    return former if port in former else range(PORT, PORT + PORT_COUNT)


def _read_port(path: Path) -> int:
    """Return the stored port, or 0 if there is none."""
    try:
        text = path.read_text()
    except OSError:
        return 0
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 5 else 0


def _write_port(path: Path, port: int) -> None:
    if _read_port(path) == port:
        return
    with host_errors(f"cannot write {path}", hint="check that the disk is not full"):
        replace_durably(path, str(port).encode())
