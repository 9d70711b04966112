"""Takes a visitor to a guest: at its direct address if that works, and otherwise through its node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address

import trio

from formation.core.crypto.ownership import Ownership
from formation.core.errors import FormationError, UnavailableError
from formation.core.spec import Transport
from formation.net.config.visitors import visitor_of
from formation.net.ingress.balancer import Connect
from formation.net.ingress.control import Backend
from formation.net.ingress.datagrams import Datagrams, DatagramSocket
from formation.net.ingress.target import GuestAddress
from formation.net.ingress.tunnel import GuestPort, IngressStreams, RoutedPort, Visit
from formation.net.mesh import MeshService
from formation.net.nat.udp_over_stream import DatagramStream
from formation.net.routed.last_hop import LastHop
from formation.p2p.transport import ByteStream
from formation.releases import Capability
from formation.state.service import StateService

# How long a guest that did not accept a connection over the mesh is reached through its node.
INDIRECT_S = 30.0


@dataclass(eq=False, repr=False, kw_only=True)
class GuestPaths:
    """Opens connections and flows."""

    node_id: str
    state: StateService
    mesh: MeshService
    streams: IngressStreams
    last_hop: LastHop
    ownership: Callable[[str], Ownership | None]
    """Returns the proof that an account owns this node, if it does."""

    def __post_init__(self) -> None:
        self._indirect_until_s: dict[Backend, float] = {}

    def connect_for(self, client_host: str, *, is_routed: bool = False) -> Connect:
        """Return what connects a client to a TCP port of the ingress, or to a routed one."""
        return partial(self._connect, visitor_of(client_host, self.state.view.ipv4_range()), is_routed=is_routed)

    @asynccontextmanager
    async def _connect(
        self, visitor: IPv4Address, backend: Backend, *, is_routed: bool
    ) -> AsyncIterator[ByteStream | trio.SocketStream]:
        direct = await self._connect_directly(backend, visitor)
        async with direct or self._through_node(backend, "tcp", visitor, is_routed=is_routed) as stream:
            yield stream

    async def _connect_directly(self, backend: Backend, visitor: IPv4Address) -> trio.SocketStream | None:
        if (target := self._target(backend, "tcp", visitor)) is None:
            return None
        if self._is_local(backend):
            return await target.connect()
        now_s = trio.current_time()
        self._indirect_until_s = {each: until_s for each, until_s in self._indirect_until_s.items() if until_s > now_s}
        # A guest outlives its node's process.
        if backend in self._indirect_until_s and backend.is_well:
            return None
        try:
            return await target.connect()
        except FormationError:
            self._indirect_until_s[backend] = now_s + INDIRECT_S
            return None

    @asynccontextmanager
    async def open_flow(self, backend: Backend, client_host: str) -> AsyncIterator[Datagrams]:
        """Open a client's flow to a routed UDP port. Raises `FormationError`."""
        visitor = visitor_of(client_host, self.state.view.ipv4_range())
        if (target := self._target(backend, "udp", visitor)) is None:
            async with self._through_node(backend, "udp", visitor, is_routed=True) as stream:
                yield DatagramStream(stream)
        else:
            with closing(DatagramSocket(target)) as guest:
                yield guest

    def _is_local(self, backend: Backend) -> bool:
        return backend.node_id in ("", self.node_id)

    def _target(self, backend: Backend, transport: Transport, visitor: IPv4Address) -> GuestAddress | None:
        if self._is_local(backend):
            return self.last_hop.target(backend.vm_id, transport, backend.guest_port, visitor)
        # An older node ignores the visitor.
        return None if backend.direct is None else GuestAddress(backend.direct, self.mesh.namespace, visitor)

    def _through_node(
        self, backend: Backend, transport: Transport, visitor: IPv4Address, *, is_routed: bool
    ) -> AbstractAsyncContextManager[ByteStream]:
        vm, node = self.state.view.vm(backend.vm_id), self.state.view.node(backend.node_id)
        if vm is None or node is None:
            raise UnavailableError("the guest does not accept connections yet", hint="formation ps")
        ownership, wanted = self.ownership(vm.owner), GuestPort(backend.vm_id, backend.guest_port)
        if Capability.VISITORS.is_in(node.version):
            wanted = Visit(wanted.vm_id, wanted.port, transport, ownership, visitor.packed)
        elif is_routed and ownership is not None:
            wanted = RoutedPort(wanted.vm_id, wanted.port, transport, ownership)
        return self.streams.connect_routed(backend.node_id, wanted)
