"""Keeps this node's ports mapped on its UPnP router (setting `node.port_mapping`), and removes the mappings when it stops.

Each check finds the router again and restores what is missing, so the same step follows a restart of the router and a change of
either address. A check is due every CHECK_INTERVAL_S, and sooner after a failure, a new local address or a lost connection.
The mappings have a lease, so those of a node that crashed expire.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
import structlog
import trio

from formation.core.ids import NodeId
from formation.core.linux.host_addresses import AddressWatch
from formation.p2p.nat.port_mapping import NO_ROUTER, MappedPort, MappingStatus, PortMapping, assess_mapping

# A check is about 10 KB on the LAN. The shortest interval also limits checks while connections come and go.
CHECK_INTERVAL_S, CHECK_INTERVAL_MIN_S = 120.0, 10.0
# Some routers write each change to flash memory, so a mapping is not renewed at every check.
LEASE_S, RENEW_AFTER_S = 3600, 1200.0
# Ports to try when another machine of the LAN has the same port. They follow from the node's id, so they survive a restart.
SPARE_PORT_COUNT = 4
_SPARE_PORTS = range(20000, 30000)
# Covers four searches and a slow router.
EXCHANGE_TIMEOUT_S = 30.0
# Less than a stopping node has.
REMOVE_TIMEOUT_S = 5.0
_WORKER = Path(__file__).with_name("upnp_worker.py")
_Text = Annotated[str, msgspec.Meta(max_length=100)]

_logger = structlog.get_logger(__name__)

Exchange = Callable[[dict[str, Any]], Awaitable[bytes]]
"""Passes a request to the router. Returns the result in JSON, or nothing after a failure."""


class _Result(msgspec.Struct, frozen=True):
    is_found: bool
    external: _Text = ""
    ports: tuple[tuple[int, _Text], ...] = ()
    """For each requested port: the external port or 0, and the error."""


def ports_to_map(listening: Iterable[str], udp_port: int) -> dict[str, int]:
    """Return the first IPv4 listen port that the router can reach, and the UDP port unless it is 0."""
    tcp = (int(each.split("/")[4]) for each in listening if each.startswith("/ip4/") and not each.startswith("/ip4/127."))
    return {protocol: port for protocol, port in (("TCP", next(tcp, 0)), ("UDP", udp_port)) if port}


async def _run_worker(request: dict[str, Any]) -> bytes:
    command, data = (sys.executable, "-P", str(_WORKER)), msgspec.json.encode(request)
    try:
        done = await trio.run_process(command, stdin=data, capture_stdout=True, check=False)
    except OSError as exc:
        _logger.warning("UPnP process not started", error=str(exc))
        return b""
    return done.stdout


@dataclass(eq=False)
class PortMapper:
    """Maps one node's ports."""

    node_id: NodeId
    ports: Callable[[], Mapping[str, int]]
    """Returns the port to map for each protocol, TCP and UDP."""
    seen_as: Callable[[], tuple[str, ...]]
    """Returns the multiaddrs from which peers see this node."""
    report: Callable[[PortMapping], None]
    """Receives each new state."""
    exchange: Exchange = _run_worker

    def __post_init__(self) -> None:
        self._state = PortMapping()
        self._held: dict[str, int] = {}
        """The latest external port for each protocol, which is kept so that tokens stay valid."""
        self._host = self._former_host = ""
        """The router's address, and its previous one, which peers report until they have been asked again."""
        self._renew_s = 0.0
        self._due = trio.Event()

    def check_soon(self) -> None:
        """Note a sign that the router or its address has changed."""
        self._due.set()

    async def run(self) -> None:
        """Keep the ports mapped until cancelled."""
        self.report(self._state)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_addresses)
                await self._keep()
        finally:
            if self._held or self._state.status is MappingStatus.PENDING:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + REMOVE_TIMEOUT_S):
                    await self.exchange(self._request(self.ports(), removes=True))

    async def _watch_addresses(self) -> None:
        with AddressWatch() as watch:
            while True:
                await watch.changed()
                self.check_soon()

    async def _keep(self) -> None:
        wait_s = CHECK_INTERVAL_MIN_S
        while True:
            self._due = trio.Event()
            state = await self._check()
            if state != self._state:
                self._state, wait_s = state, CHECK_INTERVAL_MIN_S
                (_logger.warning if state.hint else _logger.info)("port mapping", state=state.text, hint=state.hint)
                self.report(state)
            with trio.move_on_after(CHECK_INTERVAL_S if state.status is MappingStatus.MAPPED else wait_s):
                await trio.sleep(CHECK_INTERVAL_MIN_S)
                await self._due.wait()
            wait_s = min(2 * wait_s, CHECK_INTERVAL_S)

    async def _check(self) -> PortMapping:
        wanted, output = self.ports(), b""
        if "TCP" not in wanted:
            text, hint = "the node listens on no IPv4 address of the LAN", "add /ip4/0.0.0.0/tcp/4700 to node.listen"
            return PortMapping(status=MappingStatus.FAILED, text=text, hint=hint)
        request = self._request(wanted, removes=False)
        with trio.move_on_after(EXCHANGE_TIMEOUT_S):
            output = await self.exchange(request)
        try:
            result = msgspec.json.decode(output, type=_Result)
        except msgspec.DecodeError:
            text, hint = "the exchange with the router failed or timed out", "restart the router, or forward the ports by hand"
            return PortMapping(status=MappingStatus.FAILED, text=text, hint=hint)
        if not result.is_found:
            return NO_ROUTER
        ports = tuple(
            MappedPort(protocol=protocol, internal=internal, external=external, error=error)
            for (protocol, internal), (external, error) in zip(wanted.items(), result.ports, strict=False)
        )
        self._held |= {port.protocol: port.external for port in ports if port.external}
        if request["renews"] and all(port.external for port in ports):
            self._renew_s = trio.current_time() + RENEW_AFTER_S
        if result.external != self._host:
            self._former_host, self._host = self._host, result.external
        seen_as = (each for each in self.seen_as() if each.split("/")[2] != self._former_host)
        return assess_mapping(result.external, ports, seen_as=seen_as)

    def _request(self, wanted: Mapping[str, int], *, removes: bool) -> dict[str, Any]:
        first = int.from_bytes(hashlib.sha256(self.node_id.encode()).digest()[:4])
        spare = [_SPARE_PORTS[(first + index) % len(_SPARE_PORTS)] for index in range(SPARE_PORT_COUNT)]
        return {
            "description": f"formation {self.node_id[-12:]}",
            "lease_s": LEASE_S,
            "renews": trio.current_time() >= self._renew_s,
            "removes": removes,
            "ports": [
                {"protocol": name, "internal": port, "candidates": [*dict.fromkeys((self._held.get(name, port), port, *spare))]}
                for name, port in wanted.items()
            ],
        }
