"""Has app VMs mount their containers' NAS volumes, and lets them reach those servers.

Rules: (1) the node resolves a server's name, as Docker's daemon does, and the VM may connect only to the result; (2) the data
bypasses the node, so it flows while the node restarts; (3) a sealed clone reads with its original's permission, and keeps its
changes in an overlay.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address

import structlog
import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.model.guest_exec import AGENT, Frame, Kind, Program
from formation.core.model.workload.host.access import METADATA_NETWORK, allow_command, is_covered
from formation.core.model.workload.host.attached import NasMount, NasVolume
from formation.core.spec import VmRecord
from formation.core.spec.containers import containers_of
from formation.net.access import AllowedAccess
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.attached.nas_wire import Obstacle, absent, explain, mount_request, stated_mount_port
from formation.vmm.containers.attached.portmap import find_mount_port
from formation.vmm.dependencies import State
from formation.vmm.hypervisor.interface import Hypervisor, is_on_host
from formation.vmm.sandbox.egress import FileServers

log = structlog.get_logger(__name__)

POLL_S = 2.0
RESOLVE_TIMEOUT_S = 10.0
# The guest gives up after 30 s.
GUEST_TIMEOUT_S = 60.0
OUTPUT_SIZE_MAX_BYTES = 64
# A running container stays with the address that it has mounted, also if the name has moved on.
ADDRESS_COUNT_MAX = 4
# libslirp leads this address to the host's 127.0.0.1.
_GATEWAY = "10.0.2.2"


def why_not_allowed(access: AllowedAccess, record: VmRecord, volume: NasVolume) -> str:
    """Return why a container may not mount a volume on this node; empty if it may."""
    app = record.spec.clone_of or (record.spec.app.app if record.spec.app else "")
    allowed = {*access.of(record), *access.by_app.get((record.owner, app), ())}
    if is_covered(volume.permission, allowed):
        return ""
    account = "" if record.owner in access.owners else record.owner
    return f"its node does not allow it; run there: {allow_command(app, [volume.permission], account=account)}"


@dataclass(eq=False, repr=False, kw_only=True)
class NasClient:
    """Belongs to one process of an app VM."""

    guest: AppGuest
    state: State
    access: AllowedAccess
    hypervisor: Hypervisor

    def __post_init__(self) -> None:
        self.process = self.guest.process
        self.started: dict[str, VmRecord] = {}
        """The running containers as they were started. They need their volumes until they have ended."""
        self._addresses: dict[str, list[IPv4Address]] = {}
        self._mount_ports: dict[NasVolume, int] = {}
        self._servers: FileServers | None = None
        self._inherited = self.hypervisor.file_servers(self.guest.vm_id)
        """From before a node restart. The mounts use these addresses, whatever the names resolve to now."""
        self._first_permissions = {volume.permission for _, volume in self._uses()}
        self._kept: set[str] | None = None
        self._has_low_ports = False
        self._lock = trio.Lock()

    async def mount(self, record: VmRecord, mount: NasMount, options: Sequence[str]) -> Obstacle | None:
        """Mount one of a container's volumes in the app VM, or check that it still works."""
        volume = mount.volume
        if why := why_not_allowed(self.access, record, volume):
            return absent(volume, why)
        try:
            address = await self._resolve(volume.server)
            port = 0
            if volume.protocol == "nfs3":
                port = stated_mount_port(options) or await find_mount_port(volume.server, str(address))
                self._mount_ports[volume] = port
            await self._open_servers()
            inner = _GATEWAY if address.is_loopback else str(address)
            request = mount_request(volume, options, address=inner, mount_port=port, is_sealed=bool(record.spec.is_sealed))
            status, output = await self._run("mount", volume.guest_name, mount.subpath, data=request)
        except FormationError as exc:
            return absent(volume, exc.message)
        if not status:
            return None
        return explain(output, mount, options, has_low_ports=self._has_low_ports, is_on_host=is_on_host(self.process))

    async def follow(self) -> None:
        """Keep the reachable servers and the mounts in line with the containers, until the process ends."""
        while not self.process.has_ended:
            changed = self.access.changed
            self.started = {vm_id: record for vm_id, record in self.started.items() if vm_id in self.guest.containers}
            for server in {volume.server for volume in self._allowed_volumes()} - self._addresses.keys():
                # A container that waits for it reports that.
                with suppress(UnavailableError):
                    await self._resolve(server)
            try:
                await self._open_servers()
                await self._unmount_unused()
            except FormationError as exc:
                log.debug("vm.nas_not_updated", vm_id=self.guest.vm_id, error=exc.message)
            with trio.move_on_after(POLL_S):
                await changed.wait()

    def _allowed_volumes(self) -> set[NasVolume]:
        return {volume for record, volume in self._uses() if not why_not_allowed(self.access, record, volume)}

    def _uses(self) -> list[tuple[VmRecord, NasVolume]]:
        # Until it is final, a record can name any VM.
        app = self.state.view.vm(self.guest.vm_id)
        own = (each for each in containers_of(self.guest.vm_id, self.state.view.vms()) if app and each.owner == app.owner)
        return [(record, mount.volume) for record in (*own, *self.started.values()) for mount in record.spec.nas_mounts]

    async def _resolve(self, server: str) -> IPv4Address:
        try:
            with trio.fail_after(RESOLVE_TIMEOUT_S):
                found = await trio.socket.getaddrinfo(server, None, socket.AF_INET, socket.SOCK_STREAM)
        except (OSError, UnicodeError, trio.TooSlowError) as exc:
            raise UnavailableError(f"its node finds no IPv4 address for {server}") from exc
        address = server_address(server, IPv4Address(found[0][4][0]), own_name=socket.gethostname())
        others = [each for each in self._addresses.get(server, ()) if each != address]
        self._addresses[server] = [address, *others][:ADDRESS_COUNT_MAX]
        return address

    async def _open_servers(self) -> None:
        async with self._lock:
            volumes = self._allowed_volumes()
            if not volumes or self._first_permissions - {volume.permission for volume in volumes}:
                self._inherited = {}
            servers = self._inherited | {
                (int(address), port): volume.protocol != "cifs"
                for volume in volumes
                for address in self._addresses.get(volume.server, ())
                for port in (volume.port, self._mount_ports.get(volume, volume.port))
            }
            if servers != self._servers:
                self._servers = None
                self._has_low_ports = await self.hypervisor.set_file_servers(self.guest.vm_id, servers)
                self._servers = servers

    async def _unmount_unused(self) -> None:
        async with self._lock:
            names = {volume.guest_name for volume in self._allowed_volumes()}
            names |= {mount.volume.guest_name for record in self.started.values() for mount in record.spec.nas_mounts}
            if self.guest.is_reachable:
                if self._kept is None or self._kept - names:
                    await self._run("keep", *sorted(names))
                self._kept = names

    async def _run(self, *arguments: str, data: bytes = b"") -> tuple[int, bytes]:
        command, output = Program(arguments=(AGENT, "nas", *arguments)), b""
        with trio.move_on_after(GUEST_TIMEOUT_S):
            async with self.process.agent.start(command, is_for_containers=True) as program:
                await program.send(Frame(Kind.DATA, data))
                await program.send(Frame(Kind.END))
                while (frame := await program.receive()).kind is not Kind.EXIT:
                    output = (output + frame.data)[:OUTPUT_SIZE_MAX_BYTES]
            return frame.data[0], output
        raise UnavailableError("its app VM does not respond")


def server_address(server: str, address: IPv4Address, *, own_name: str) -> IPv4Address:
    """Return where a VM connects to. Whoever controls a name must not lead it to the node itself. Raises `UnavailableError`."""
    if address.is_loopback and server in (str(address), "localhost", own_name.lower()):
        return IPv4Address(socket.INADDR_LOOPBACK)
    if address.is_loopback or address.is_unspecified or address.is_link_local or address in METADATA_NETWORK:
        raise UnavailableError(f"{server} has the address {address}, which no VM may reach; name its address on the LAN")
    return address
