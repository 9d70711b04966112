"""The mesh for an unprivileged node: the same namespace, firewall and tunnels, held by the namespace helper.

Tunnels are limited to IPv4, and each packet passes through one more process.

Running the whole node behind pasta or slirp4netns would put libp2p behind another NAT, require all ports to be known at
startup, and disconnect the guests whenever the node restarts.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, IPv6Network
from pathlib import Path

import structlog
import trio

from formation.core.errors import HostError
from formation.core.linux.interfaces import TUN
from formation.net.host.fabric import LOOPBACK_INDEX, HostFabric, choose_tunnels
from formation.net.linux.fragments import let_routers_fragment
from formation.net.linux.namespace import open_socket, serve_in
from formation.net.linux.netlink import Netlink
from formation.net.linux.netns_client import ALIAS_PORT, ALIAS_PREFIX, PROBE_PORT, TUNNEL_PORT, alias_of, behind, request_helper
from formation.net.nat.udp import SIZE_MAX_BYTES, Deliver, own_address
from formation.net.wireguard.device import Address, Device, Endpoint, PeerChange, PortTakenError, WireGuard
from formation.net.wireguard.kernel import WireGuardKernel
from formation.net.wireguard.userspace import WireGuardGo
from formation.supervision import TaskStatus

log = structlog.get_logger(__name__)

HELPER_SOCKET_FILE = "keeper.sock"
# The helper imports little, but the machine may be busy.
_START_DEADLINE_S = 30.0
_ALIASES = IPv6Network((ALIAS_PREFIX.ljust(16, b"\0"), 8 * len(ALIAS_PREFIX)))


class RootlessFabric(HostFabric):
    """A `HostFabric` whose `namespace` is the control socket of the namespace helper, in one of the node's directories."""

    _pid = 0

    async def _claim(self) -> None:
        pid = await trio.to_thread.run_sync(_ensure_helper, self.namespace)
        if self._pid not in (0, pid):
            log.error("mesh.keeper_lost", hint="running VMs are off the mesh until they restart: formation vm restart")
            self.let_go()
            self._wireguard = None
        self._pid = pid

    async def _choose(self) -> WireGuard:
        control_socket = self.namespace
        program = _KeptProgram(self._name, control_socket, sockets=Path(f"/proc/{self._pid}/root/run/wireguard"))
        with Netlink(control_socket) as inside:
            await inside.add_local_route(LOOPBACK_INDEX, _ALIASES)
        return _RootlessTunnels(
            await choose_tunnels(program, WireGuardKernel(self._name, control_socket, home=control_socket)), control_socket
        )

    async def plug(self, tap: str, namespace: Path | None, *, mac: str) -> None:
        """Implements `Fabric`. Only root runs apps on the host."""
        assert namespace is None

    async def remove(self) -> None:
        """Implements `Fabric`."""
        self.let_go()
        # The helper exits without a response.
        with contextlib.suppress(FileNotFoundError, ConnectionError):
            await trio.to_thread.run_sync(request_helper, self.namespace, "end")
        self.namespace.unlink(missing_ok=True)


def _ensure_helper(control_socket: Path) -> int:
    """Return the helper's process id, starting the helper if necessary."""
    with contextlib.suppress(FileNotFoundError, ConnectionError):
        return int(request_helper(control_socket, "about")["pid"])
    control_socket.unlink(missing_ok=True)
    with contextlib.ExitStack() as stack:
        folder_fd = os.open(control_socket.parent, os.O_PATH)
        stack.callback(os.close, folder_fd)
        listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        listener.bind(f"/proc/self/fd/{folder_fd}/{control_socket.name}")
        control_socket.chmod(0o600)
        listener.listen()
        keeper = subprocess.Popen(
            (sys.executable, "-m", "formation.net.host.netns_helper", control_socket.name),
            cwd=control_socket.parent,
            env={**os.environ, "PATH": os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin"},
            stdin=listener.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
    assert keeper.stderr is not None
    with keeper.stderr:
        try:
            return int(request_helper(control_socket, "about", deadline_s=_START_DEADLINE_S)["pid"])
        except OSError as exc:
            keeper.kill()
            keeper.wait()
            control_socket.unlink()
            why = keeper.stderr.read().decode(errors="replace").strip().rpartition("\n")[2] or str(exc)
            hint = (
                f"run the node as root, or give its user access to {TUN} and user namespaces; published ports "
                "work without the mesh"
            )
            raise HostError(f"cannot create a network namespace without root: {why}", hint=hint) from exc


class _KeptProgram(WireGuardGo):
    """wireguard-go in the helper's namespace, where its port is always free."""

    def _spawn(self, arguments: tuple[str, ...], environment: dict[str, str]) -> None:
        request_helper(self.namespace, "start", arguments, environment)

    async def _listen(self, port: int) -> None:
        await self._set(f"listen_port={port}\n", what="listen")

    async def _allow_fragments(self) -> None:
        """Do nothing, because the helper's socket sends the packets."""


class _RootlessTunnels:
    """Implements `WireGuard` for a device in the helper's namespace, translating endpoints to and from aliases."""

    def __init__(self, inner: WireGuard, control_socket: Path) -> None:
        self._inner, self._control_socket = inner, control_socket
        self.start, self.stop, self.ended = inner.start, inner.stop, inner.ended

    async def read(self) -> Device:
        device = await self._inner.read()
        peers = {key: replace(peer, endpoint=_outside(peer.endpoint)) for key, peer in device.peers.items()}
        return replace(device, port=request_helper(self._control_socket, "about")["port"], peers=peers)

    async def set_own(self, private_key: bytes, port: int) -> None:
        await self._inner.set_own(private_key, TUNNEL_PORT)
        if request_helper(self._control_socket, "about")["port"] == port:
            return
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outer:
            try:
                outer.bind(("", port))
            except OSError as exc:
                raise PortTakenError(
                    f"cannot bind UDP port {port}: {exc.strerror}", hint="choose another port with node.mesh_port"
                ) from exc
            let_routers_fragment(outer)
            request_helper(self._control_socket, "listen", fd=outer.fileno())

    async def change_peers(self, changes: Iterable[PeerChange]) -> None:
        await self._inner.change_peers([replace(change, endpoint=_inside(change.endpoint)) for change in changes])


class RootlessPort:
    """Implements `SharedPort` through the namespace helper."""

    def __init__(self, control_socket: Path) -> None:
        self._control_socket = control_socket
        self._socket: socket.socket | None = None

    async def run(self, deliver: Deliver) -> None:
        """Implements `Datagrams`."""

        async def read(*, task_status: TaskStatus[None]) -> None:
            with open_socket(self._control_socket, socket.AF_INET6, socket.SOCK_DGRAM) as self._socket:
                self._socket.bind(("::1", PROBE_PORT))
                probes = trio.socket.from_stdlib_socket(self._socket)
                task_status.started(None)
                while True:
                    data, (alias, *_) = await probes.recvfrom(SIZE_MAX_BYTES)
                    deliver(_behind(IPv6Address(alias)), data)

        await serve_in(self._control_socket, read)

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """Implements `Datagrams`."""
        if self._socket is not None and (alias := _inside(to)) is not None:
            with contextlib.suppress(OSError):
                self._socket.sendto(data, (str(alias.address), alias.port))

    def own_address(self, towards: Address) -> Address | None:
        """Implements `SharedPort`."""
        return own_address(towards) if towards.version == 4 else None

    def close(self) -> None:
        """Do nothing, because `run` closes the socket."""


def _inside(place: Endpoint | None) -> Endpoint | None:
    if place is None or place.address.version != 4:
        return None
    return Endpoint(IPv6Address(alias_of(str(place.address), place.port)), ALIAS_PORT)


def _outside(alias: Endpoint | None) -> Endpoint | None:
    return _behind(alias.address) if alias is not None and alias.address in _ALIASES else None


def _behind(alias: Address) -> Endpoint:
    host, port = behind(alias.packed)
    return Endpoint(IPv4Address(host), port)
