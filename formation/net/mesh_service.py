"""This node's part of the mesh: compares what the replicated state wants with what this machine has, and does what differs.

Rules: (1) a change of the state only says "look now"; what was missed is found by the next look, `SWEEP_S` later at most; (2)
the mesh outlives this process as guests do, so a node that was killed finds its tunnels as they were; it goes with the last VM
and an orderly end; (3) a machine that cannot take part runs VMs all the same, with user-mode networks, and says what it lacks.

A new key. It is on disk before anybody hears of it, and the old one stays until the state has the new one: whatever crashes,
this node has the key that its peers expect. The device takes it a moment before they hear of it. WireGuard then still reads
what comes under the old sessions and holds back what it has to send (128 packets for each peer); a peer that hears the news
shakes hands at once, and that goes out. Where the news finds no quorum, the device has the old key again until it does.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from hashlib import sha256
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.files import replace_durably
from formation.core.ids import NetworkId, NodeId
from formation.core.keys import KeyPair, read_key_file, write_key_file
from formation.core.spec import MeshEnd, NodeRecord, VmRecord
from formation.core.tunnel_key import prove_tunnel, public_of, tunnel_secret
from formation.net.access import Networks
from formation.net.devices import Devices, as_vm
from formation.net.fabric import Fabric
from formation.net.ipam import name_server_address, node_address, vm_address_text, vm_prefix
from formation.net.mesh import derive, place_of, plan, tunnel_of
from formation.net.path_peer import PeerEnd
from formation.net.path_service import PathService
from formation.net.policy import tap_of
from formation.net.tunnel_ping import ping_through
from formation.net.wireguard import Peer, PortTakenError
from formation.p2p.transport import TaskStatus

log = structlog.get_logger(__name__)

PORT = 51_820
"""WireGuard's customary one; a second node of a machine takes the next."""
# More than one machine has nodes.
PORT_COUNT = 100
# Most changes come in bursts: a VM's request, its claim, its words.
PAUSE_S = 0.1
# Endpoints of peers that fell silent, and repairs; a look costs some milliseconds.
SWEEP_S = 20.0
# After a failure, which is mostly a machine that is busy.
RETRY_S = 2.0
_REMOVE_DEADLINE_S = 4.0
_KEY_FILE, _NEXT_KEY_FILE, _PORT_FILE = "tunnel.key", "tunnel-next.key", "tunnel.port"


class MeshNic(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM's second network device, by which it is on the mesh."""

    address: str
    """Its own, IPv6; the same on every node."""
    prefix: str
    """Of all VMs: what goes through this device."""
    mac: str
    tap: str
    namespace: str
    """In which the tap is: a path."""
    name_server: str = ""
    """Where it asks its node for names."""


class MeshService:
    """Keeps one node on the mesh.

    Args:
      data_dir: where its key and port are kept.
      nodes: those that may take part, by the replicated state as it is then.
      vms: all of them.
      networks: what their owners say of them; who changes it calls `look_nowait`.
      port: where peers send to, UDP; 0: the customary one, or another while that is taken.
      make_fabric: (Curve25519 secret, port) -> this machine's end; raises HostError where it can have none; None: it shall not.
      attached: the VMs that have an interface from an earlier life of this node.
      paths: finds ways to nodes that are not where their records say; None: those have no tunnel.
      devices: those that have joined here; who changes it calls `look_nowait`.
    """

    def __init__(
        self,
        *,
        data_dir: Path,
        network_id: NetworkId,
        node_id: NodeId,
        nodes: Callable[[], Iterable[NodeRecord]],
        vms: Callable[[], Iterable[VmRecord]],
        networks: Networks,
        clock: Clock,
        port: int,
        make_fabric: Callable[[bytes, int], Fabric] | None,
        attached: Iterable[str] = (),
        paths: PathService | None = None,
        devices: Devices | None = None,
    ) -> None:
        self._data_dir = data_dir
        self._network_id = network_id
        self._node_id = node_id
        self._nodes = nodes
        self._vms = vms
        self._networks = networks
        self._clock = clock
        self._port = port
        self._make_fabric = make_fabric
        self._attached = set(attached)
        self.paths = paths
        self._devices = devices
        self._secret = b""
        """What the device has."""
        self._keys: list[KeyPair] = []
        """The one that the state has; and the next, until it has that."""
        self._is_rotating = False
        self._tell: Callable[[MeshEnd], Awaitable[None]] | None = None
        self._owners: Mapping[str, str] = {}
        """Of this node's VMs and devices, by address."""
        self._accounts_near = cache(lambda owner: networks.accounts_near([owner]))
        """Until the next look, and only of those who ask: each goes through all associations."""
        self.name_server = str(name_server_address(network_id))
        self._fabric: Fabric | None = None
        self._lock = trio.Lock()
        self._changed = trio.Event()
        self.end: MeshEnd | None = None
        """What peers have to know; None: it is not on the mesh."""
        self.lack: FormationError | None = None
        """Why it is not although it shall be, or what went wrong at the last look; None: all is well."""

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Look until cancelled."""
        if self._make_fabric is None:
            task_status.started(None)
            return
        try:
            with _host_errors():
                self._fabric = await self._start(self._make_fabric)
        except FormationError as exc:
            self.lack = exc
            log.warning("mesh.not_joined", reason=exc.message, hint=exc.hint)
            task_status.started(None)
            return
        try:
            await self._look()
            task_status.started(None)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch, self._fabric)
                if self.paths is not None and self.end is not None:
                    nursery.start_soon(partial(self.paths.run, self._fabric, secret=self._secret, port=self.end.port))
                await self._follow()
        finally:
            if not self._attached:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + _REMOVE_DEADLINE_S):
                    await self._remove(self._fabric)

    def look_nowait(self) -> None:
        """Something may have changed."""
        self._changed.set()

    async def attach(self, vm_id: str) -> MeshNic | None:
        """Make a VM's interface. Idempotent. None: this node is not on the mesh.

        Raises:
          HostError: the kernel refuses.
        """
        if self._fabric is None:
            return None
        self._attached.add(vm_id)
        await self._reconcile(self._fabric)
        return MeshNic(
            address=self.vm_address(vm_id),
            prefix=str(vm_prefix(self._network_id)),
            mac=mac_of(vm_id, device=1),
            tap=tap_of(vm_id),
            namespace=str(self._fabric.namespace),
            name_server=self.name_server,
        )

    def detach_nowait(self, vm_id: str) -> None:
        """Remove a VM's interface in a moment. Idempotent."""
        if vm_id in self._attached:
            self._attached.remove(vm_id)
            self._changed.set()

    async def rotate_key(self, tell: Callable[[MeshEnd], Awaitable[None]]) -> None:
        """Give the tunnels a new key; see the module.

        Args:
          tell: has it certified in this node's record, or raises soon; then it is called again until the state has it.

        Raises:
          HostError: this node is not on the mesh, or the key cannot be written.
          ConflictError: it is being done.
        """
        if self._fabric is None or self.end is None:
            raise self.lack or HostError("this node is not on the mesh", hint="formation doctor")
        if self._is_rotating:
            raise ConflictError("its key is just being changed", hint="try again in a moment")
        self._is_rotating, self._tell = True, tell
        try:
            async with self._lock:
                self._keys[1:] = [await trio.to_thread.run_sync(_load_key, self._data_dir / _NEXT_KEY_FILE)]
                self.end = self._end_at(self.end.port)
            await self._reconcile(self._fabric)
            await tell(self.end)
        finally:
            self._is_rotating = False
            self._changed.set()

    @property
    def device_count(self) -> int:
        """Of those that have joined here: each has this node's key in a file."""
        return len(self._joined())

    def accounts_of(self, address: str) -> Collection[str]:
        """The owner of the VM or device of this node that has an address, and the accounts that are joined with it."""
        return self._accounts_near(self._owners[address]) if address in self._owners else ()

    async def peers(self) -> list[tuple[NodeRecord, Peer | None]]:
        """All other nodes that take part, each with its tunnel as it is.

        Raises:
          HostError: this node is not on the mesh, or its end does not answer.
        """
        if self._fabric is None:
            raise self.lack or HostError("this node is not on the mesh", hint="formation doctor")
        there = await self.tunnels()
        known = ((node, tunnel_of(node)) for node in self._nodes() if node.node_id != self._node_id)
        return [(node, there.get(key)) for node, key in known if key is not None]

    async def tunnels(self) -> Mapping[bytes, Peer]:
        """All that end here, those of devices too, by public key; none where this node is not on the mesh.

        Raises:
          HostError: its end does not answer.
        """
        with _host_errors():
            return (await self._fabric.read_device()).peers if self._fabric is not None else {}

    @property
    def namespace(self) -> Path | None:
        """The network namespace of this node's end; None: it is not on the mesh."""
        return self._fabric.namespace if self._fabric is not None else None

    @property
    def tunnel_key(self) -> bytes:
        """The public key by which others reach this node's end, Curve25519; only where there is one."""
        return public_of(self._secret)

    async def ping(self, node_id: NodeId) -> float:
        """Seconds that an echo takes through the tunnel to another node; the timeout is the caller's.

        Raises:
          HostError: this node is not on the mesh, or no packet can leave.
        """
        if self._fabric is None:
            raise self.lack or HostError("this node is not on the mesh", hint="formation doctor")
        return await ping_through(self._fabric.namespace, node_address(self._network_id, node_id))

    def vm_address(self, vm_id: str) -> str:
        """A VM's address on the mesh, whether it is there or not."""
        return vm_address_text(self._network_id, vm_id)

    def node_address(self, node_id: str) -> str:
        """A node's address on the mesh, whether it takes part or not."""
        return str(node_address(self._network_id, node_id))

    async def _start(self, make_fabric: Callable[[bytes, int], Fabric]) -> Fabric:
        """Join with the port that peers know, else with any free one."""
        names = (_KEY_FILE, _NEXT_KEY_FILE) if (self._data_dir / _NEXT_KEY_FILE).exists() else (_KEY_FILE,)
        self._keys = [await trio.to_thread.run_sync(_load_key, self._data_dir / name) for name in names]
        secret = self._secret = tunnel_secret(self._keys[0])
        first = self._port or _read_port(self._data_dir / _PORT_FILE) or PORT
        for port in (first, *(() if self._port else range(PORT, PORT + PORT_COUNT))):
            try:
                fabric = make_fabric(secret, port)
                await fabric.start()
                break
            except PortTakenError:
                log.info("mesh.port_taken", port=port)
        else:
            raise HostError(f"UDP port {first} is taken", hint="choose another with node.mesh_port")
        await trio.to_thread.run_sync(_write_port, self._data_dir / _PORT_FILE, port)
        self.end = self._end_at(port)
        log.info("mesh.joined", address=self.node_address(self._node_id), port=port)
        return fabric

    def _end_at(self, port: int) -> MeshEnd:
        return MeshEnd(key=self._keys[-1].public_key, proof=prove_tunnel(self._keys[-1], self._node_id), port=port)

    def _choose_key(self, fabric: Fabric, nodes: Iterable[NodeRecord]) -> None:
        if len(self._keys) == 1:
            return
        if any(node.node_id == self._node_id and node.mesh == self.end for node in nodes):
            # A crash that undoes this has it done again.
            (self._data_dir / _NEXT_KEY_FILE).replace(self._data_dir / _KEY_FILE)
            del self._keys[0]
            log.info("mesh.key_rotated")
        self._secret = tunnel_secret(self._keys[-1 if self._is_rotating else 0])
        fabric.use_key(self._secret)
        if self.paths is not None:
            self.paths.use_key(self._secret)

    async def _follow(self) -> None:
        while True:
            with trio.move_on_after(SWEEP_S if self.lack is None else RETRY_S):
                await self._changed.wait()
                await trio.sleep(PAUSE_S)
            self._changed = trio.Event()
            await self._look()
            if len(self._keys) > 1 and not self._is_rotating and self._tell is not None and self.end is not None:
                # Else it would come true at some later start, when nobody expects it.
                with suppress(FormationError):
                    await self._tell(self.end)

    async def _watch(self, fabric: Fabric) -> None:
        """Look at once when the program behind the tunnels has ended."""
        while True:
            await fabric.ended()
            log.warning("mesh.interrupted")
            self._changed.set()
            await trio.sleep(RETRY_S)

    async def _look(self) -> None:
        assert self._fabric is not None
        try:
            await self._reconcile(self._fabric)
        except FormationError as exc:
            self.lack = exc
            log.warning("mesh.not_as_wanted", reason=exc.message)

    async def _reconcile(self, fabric: Fabric) -> None:
        async with self._lock:
            with _host_errors():
                await self._make_as_wanted(fabric)
            self.lack = None

    async def _make_as_wanted(self, fabric: Fabric) -> None:
        nodes = tuple(self._nodes())
        self._choose_key(fabric, nodes)
        await fabric.start()
        if self.paths is not None:
            self.paths.set_peers(self._ends(nodes))
        devices = self._joined()
        # Most changes of a large network are nothing to a node without VMs.
        is_needed = bool(self._attached or devices)
        vms = (*self._vms(), *map(as_vm, self._networks.devices())) if is_needed else ()
        here = [vm for vm in vms if vm.vm_id in self._attached or vm.vm_id in devices]
        self._owners = {self.vm_address(vm.vm_id): vm.owner for vm in here}
        self._accounts_near.cache_clear()
        wanted = derive(
            own_id=self._node_id,
            network_id=self._network_id,
            nodes=nodes,
            vms=vms,
            attached=self._attached,
            networks=self._networks,
            endpoints=self.paths.endpoints() if self.paths is not None else {},
            devices=devices,
        )
        changes = plan(wanted, await fabric.observe(), now_ms=self._clock.now_ns() // NS_PER_MS)
        if changes:
            log.debug("mesh.changes", changes=[type(change).__name__ for change in changes])
            await fabric.apply(changes)

    def _joined(self) -> Mapping[str, bytes]:
        if self._devices is None:
            return {}
        # No end takes itself as a peer; whoever names its key has no tunnel.
        return {vm_id: key for vm_id, key in self._devices.tunnels().items() if key != self.tunnel_key}

    def _ends(self, nodes: Iterable[NodeRecord]) -> dict[NodeId, PeerEnd]:
        known = ((node, tunnel_of(node)) for node in nodes if node.node_id != self._node_id)
        return {NodeId(node.node_id): PeerEnd(tunnel=key, place=place_of(node)) for node, key in known if key is not None}

    async def _remove(self, fabric: Fabric) -> None:
        try:
            with _host_errors():
                await fabric.remove()
        except FormationError as exc:
            log.warning("mesh.not_removed", reason=exc.message, hint="formation net clean")


@contextmanager
def _host_errors() -> Iterator[None]:
    """What a machine refuses, from IPv6 to one more open file, ends neither a node nor a VM's worker."""
    try:
        yield
    except OSError as exc:
        raise HostError(f"{exc.filename or 'this machine'}: {exc.strerror or exc}", hint="see the node's log") from exc


def mac_of(vm_id: str, *, device: int) -> str:
    """Six hex pairs for one of a VM's network devices, the same at every start."""
    # 52:54:00 is QEMU's customary prefix of locally administered addresses.
    return f"52:54:{device:02x}:" + ":".join(f"{byte:02x}" for byte in sha256(vm_id.encode()).digest()[:3])


def _load_key(path: Path) -> KeyPair:
    try:
        return read_key_file(path)
    except NotFoundError:
        key = KeyPair.generate()
        write_key_file(path, key)
        return key


def _read_port(path: Path) -> int:
    """0: none is written down."""
    try:
        text = path.read_text()
    except OSError:
        return 0
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 5 else 0


def _write_port(path: Path, port: int) -> None:
    if _read_port(path) == port:
        return
    try:
        replace_durably(path, str(port).encode())
    except OSError as exc:
        raise HostError(f"cannot write {path}: {exc.strerror}", hint="is the disk full?") from exc
