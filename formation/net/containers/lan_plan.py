"""The lines of a router's plan for LAN links and for the host network, and the guest's report on them. No I/O.

| line | meaning |
|---|---|
| `lan N POSITION MAC ADDRESS GATEWAY MTU NAME EPOCH HOST...` | a link, as `pack/guest/net/lan/address` describes it |
| `loopback N TRANSPORT:PORT:M:ADDRESS:PORT...` | these ports of 127.0.0.1 lead to an address as namespace M sees it |
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from formation.core.model.workload.host.access import HOST_GATEWAY
from formation.core.model.workload.host.lan import ADDRESS_PATTERN, LISTENING_PORT_COUNT_MAX
from formation.core.spec import PORT_MAX, VmRecord
from formation.core.spec.lan import detected_ports, lan_options
from formation.net.containers.namespaces import HOST_NUMBER, private_address
from formation.net.containers.router_plan import Container

# TARGET_COUNT_MAX in pack/guest/net/lan/loopback.c. The app's own ports come first.
LOOPBACK_COUNT_MAX = 256

_ADDRESS = re.compile(rf"^address ([0-9]) ({ADDRESS_PATTERN})$", re.MULTILINE)
_LISTENER = re.compile(r"^listener tcp ([1-9][0-9]{0,4}) 0\.0\.0\.0$", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenLink:
    """What a guest needs to know about a link whose host side is ready."""

    position: int
    mac: str
    address: str
    """With its prefix length; empty: by DHCP."""
    gateway: str
    mtu: int
    hostname: str
    host_addresses: tuple[str, ...]
    """A macvlan cannot reach its own host, so these stay on the user-mode network."""
    epoch: str
    """Changes when the link is opened again, as after a move. The guest then renews and announces its address."""


def link_line(number: int, link: OpenLink) -> str:
    """Return the line for a link of a namespace."""
    settings = (link.position, link.mac, link.address or "dhcp", link.gateway or "dhcp", link.mtu, link.hostname, link.epoch)
    return " ".join(map(str, ("lan", number, *settings, HOST_GATEWAY, *link.host_addresses)))


def loopback_lines(
    containers: Sequence[Container], vms: Iterable[VmRecord], *, may_reach_host: Callable[[VmRecord, int], bool]
) -> Iterator[str]:
    """Give the host network what Docker's host has on 127.0.0.1: the ports of this app, and of its owner's other `vms`."""
    if not (members := [each.record for each in containers if each.number == HOST_NUMBER]):
        return
    others = (each for each in containers if not (each.is_deleted or each.record.spec.stands_in_for))
    numbers = {each.record.spec.app.service: each.number for each in others if each.record.spec.app}
    targets = {
        (port.transport, port.host_port): f"{number}:{private_address(number)}:{port.guest_port}"
        for member in members
        for port in lan_options(member.spec).loopback_ports
        if (number := numbers.get(port.service, HOST_NUMBER)) != HOST_NUMBER
    }
    own = members[0]
    elsewhere = (each for each in vms if each.owner == own.owner and each.spec.runs_in_id != own.spec.runs_in_id)
    ports = {port for each in elsewhere for port in (*each.spec.publish, *detected_ports(each)) if port.transport == "tcp"}
    # A health check must not reach another app while the service's own port is still closed.
    exposed = {number for member in members for number, _ in member.spec.expose}
    for host_port in sorted({port.host_port for port in ports} - exposed - {0}):
        if may_reach_host(own, host_port):
            targets.setdefault(("tcp", host_port), f"{HOST_NUMBER}:{HOST_GATEWAY}:{host_port}")
    if targets:
        words = (f"{transport}:{port}:{target}" for (transport, port), target in islice(targets.items(), LOOPBACK_COUNT_MAX))
        yield f"loopback {HOST_NUMBER} {' '.join(words)}"


def parse_report(output: bytes) -> tuple[dict[int, str], tuple[int, ...]]:
    """Parse the untrusted output of `agent router lan`: each link's address by position, and the listening TCP ports."""
    text = output.decode("ascii", errors="replace")
    ports = sorted({port for port in map(int, _LISTENER.findall(text)) if port <= PORT_MAX})
    return {int(found[1]): found[2] for found in _ADDRESS.finditer(text)}, tuple(ports[:LISTENING_PORT_COUNT_MAX])
