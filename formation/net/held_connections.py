"""Accepts the mesh's connections to an app behind a gate, and passes them on when the gate opens.

A client whose SYN is dropped gives up after its own timeout, which is 3 s for Caddy and 30 s for Traefik. An accepted
connection waits as for a slow response. The node therefore answers in the guest's place, and later connects to the guest from
the client's address and port, so that neither side can tell.

The firewall selects the connections, and checks their packets against the policy and the gates as if they were forwarded.
While nothing listens here, it drops their SYN. A relayed connection ends with the node's process.

Source: Linux, Documentation/networking/tproxy.rst.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.model.workload.gate import HOLD_S_MAX
from formation.net.config.firewall import DIVERTED_MARK, HELD_MARK, RELAYED_MARK
from formation.net.host.fabric import LOOPBACK_INDEX
from formation.net.host.nftables import run_commands
from formation.net.ingress.balancer import HOLD_S, Balancer, raise_file_limit
from formation.net.ingress.tunnel import join, reset_at_close
from formation.net.linux.namespace import open_socket, serve_in
from formation.net.linux.netlink import Netlink
from formation.supervision import TaskStatus

log = structlog.get_logger(__name__)

# The default of net.core.somaxconn. Connections beyond the balancer's limit wait here.
BACKLOG = 4096

_TABLE = "formation_held"
_ROUTE_TABLE = 201
_IPV6_TRANSPARENT = 75


class HeldConnections:
    """The waiting connections of one node."""

    def __init__(self) -> None:
        self._addresses: frozenset[str] = frozenset()
        self._changed = trio.Event()

    def follow(self, addresses: frozenset[str]) -> None:
        """Note the addresses for which the firewall now holds new connections."""
        if addresses != self._addresses:
            self._addresses = addresses
            self._changed.set()
            self._changed = trio.Event()

    async def run(self, find_namespace: Callable[[], Path | None]) -> None:
        """Serve in the mesh's namespace, from the first closing of a gate until cancelled."""
        while True:
            changed = self._changed
            if self._addresses and (namespace := find_namespace()) is not None:
                await serve_in(namespace, partial(self._serve, namespace))
            await changed.wait()

    async def _serve(self, namespace: Path, *, task_status: TaskStatus[None]) -> None:
        with contextlib.ExitStack() as opened:
            try:
                ipv4 = opened.enter_context(await _listen(namespace, socket.AF_INET, "127.0.0.1"))
                ipv6 = opened.enter_context(await _listen(namespace, socket.AF_INET6, "::1"))
                await _divert(namespace, ipv4_port=ipv4.getsockname()[1], ipv6_port=ipv6.getsockname()[1])
            except (FormationError, OSError) as exc:
                log.warning("mesh.connections_not_held", error=str(exc), hint="the kernel needs nft_tproxy and nft_socket")
                task_status.started(None)
                return
            raise_file_limit()
            task_status.started(None)
            async with trio.open_nursery() as nursery:
                balancer = Balancer(nursery)
                for listener in (ipv4, ipv6):
                    nursery.start_soon(balancer.accept, listener, partial(self._relay, namespace))

    async def _relay(self, namespace: Path, client: trio.SocketStream) -> None:
        try:
            source, target = client.socket.getpeername(), client.socket.getsockname()
            with trio.fail_after(HOLD_S_MAX):
                while target[0] in self._addresses:
                    await self._changed.wait()
            with _open_transparent(namespace, client.socket.family) as guest:
                await guest.bind(source)
                with trio.fail_after(HOLD_S):
                    await guest.connect(target)
                await join(client, trio.SocketStream(guest))
        except (FormationError, OSError, trio.TooSlowError) as exc:
            log.debug("mesh.held_connection_lost", error=str(exc))
            reset_at_close(client)


def _open_transparent(namespace: Path, family: int) -> trio.socket.SocketType:
    """Return a socket that may use any address as its own."""
    with contextlib.ExitStack() as undo:
        opened = undo.enter_context(open_socket(namespace, family, socket.SOCK_STREAM))
        if family == socket.AF_INET:
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        else:
            opened.setsockopt(socket.IPPROTO_IPV6, _IPV6_TRANSPARENT, 1)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, RELAYED_MARK)
        # A client may use one port for connections to several guests.
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        undo.pop_all()
    return trio.socket.from_stdlib_socket(opened)


async def _listen(namespace: Path, family: int, address: str) -> trio.socket.SocketType:
    with contextlib.ExitStack() as undo:
        listener = undo.enter_context(_open_transparent(namespace, family))
        await listener.bind((address, 0))
        listener.listen(BACKLOG)
        undo.pop_all()
    return listener


async def _divert(namespace: Path, *, ipv4_port: int, ipv6_port: int) -> None:
    """The rules have a table of their own, so that the firewall also works on a kernel without their modules."""
    with Netlink(namespace) as inside:
        for everything in (IPv4Network("0.0.0.0/0"), IPv6Network("::/0")):
            await inside.add_local_route(LOOPBACK_INDEX, everything, table=_ROUTE_TABLE)
            await inside.add_rule(everything.version, mark=DIVERTED_MARK, table=_ROUTE_TABLE)
    rules = f"""
table inet {_TABLE}
delete table inet {_TABLE}
table inet {_TABLE} {{
  chain divert {{
    type filter hook prerouting priority mangle
    meta mark {HELD_MARK} meta l4proto tcp tproxy ip to 127.0.0.1:{ipv4_port} meta mark set {DIVERTED_MARK} accept
    meta mark {HELD_MARK} meta l4proto tcp tproxy ip6 to [::1]:{ipv6_port} meta mark set {DIVERTED_MARK} accept
    iifname != "lo" tcp flags & (syn | ack) != syn socket transparent 1 meta mark set {DIVERTED_MARK}
  }}
  chain untrack {{
    type filter hook output priority raw
    meta mark {RELAYED_MARK} notrack
  }}
}}
"""
    await trio.to_thread.run_sync(partial(run_commands, rules, namespace=namespace))
