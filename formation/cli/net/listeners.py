"""Checks whether a guest listens where another VM's packets arrive, for `formation net why`.

The guest's agent lists its sockets (`listeners.c`). Its output is untrusted, so it is limited and validated.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from formation.api.host import ShownFinding
from formation.api.mesh import Connectivity
from formation.cli.framework.context import Cli
from formation.cli.guest.exec import run_in_guest
from formation.core.errors import FormationError, UnavailableError
from formation.core.model.dns_alias import Address
from formation.core.model.guest_exec import Kind
from formation.core.model.ip_address import unmapped
from formation.core.model.vm_networks import Port, parse_port

# The agent lists up to 5,000 sockets.
_OUTPUT_SIZE_MAX_BYTES = 512 * 1024
# The ports or addresses that one finding names.
_SHOWN_COUNT_MAX = 8
_LINE = re.compile(r"listener (tcp|udp) ([0-9]{1,5}) ([0-9a-f.:]{2,45})")
_ANY_ADDRESS = {4: "0.0.0.0", 6: "[::]"}  # noqa: S104 - only advice
_GUEST_RESOLVER = ip_address("127.0.0.11")


class Listener(NamedTuple):
    """A socket that waits for connections or datagrams."""

    port: Port
    address: Address


def listener_findings(cli: Cli, found: Connectivity, *, is_port_given: bool) -> list[ShownFinding]:
    """Return a finding for each port that a response of `/v1/net/why` leaves to check in the guest."""
    ports = [port for text in found.get("ports", ()) if (port := parse_port(text)) is not None]
    if not ports:
        return []
    target = found["to"]
    try:
        listeners = _fetch_listeners(cli, target["id"], name=target["name"])
    except FormationError as error:
        return [{"name": "listener", "mark": "warn", "text": f"not checked: {error.message}", "fix": error.hint}]
    address = ip_address(found["address"])
    findings = [check_port(port, listeners, address=address, name=target["name"]) for port in ports]
    # Many images expose ports that their default configuration never opens.
    if not is_port_given and any(each["mark"] == "ok" for each in findings):
        return [each | {"mark": "warn"} if each["mark"] == "fail" else each for each in findings]
    return findings


def parse_listeners(lines: Iterable[str]) -> list[Listener]:
    """Parse the agent's lines, without the sockets of the guest's own resolver."""
    listeners = []
    for found in filter(None, map(_LINE.fullmatch, lines)):
        try:
            address = unmapped(ip_address(found[3]))
        except ValueError:
            continue
        if address != _GUEST_RESOLVER:
            listeners.append(Listener(Port(int(found[2]), found[1]), address))
    return listeners


def check_port(port: Port, listeners: Sequence[Listener], *, address: Address, name: str) -> ShownFinding:
    """Return the finding for one port of the VM `name`, whose clients connect to `address`; 0.0.0.0: to any of its own."""

    def finding(mark: str, text: str, fix: str = "") -> ShownFinding:
        return {"name": str(port), "mark": mark, "text": text, "fix": fix}

    bound = [each.address for each in listeners if each.port == port]
    usable = (each for each in bound if each.version == address.version and not each.is_loopback)
    if any(each == address or each.is_unspecified or address.is_unspecified for each in usable):
        return finding("ok", f"{name} listens on port {port}")
    if not bound:
        others = _list(sorted(each.port for each in listeners if each.port.transport == port.transport))
        text = f"nothing in {name} listens on port {port}" + (f", only on {others}" if others else "")
        return finding("fail", text, f"check the port, and that the service has started: formation vm logs {name}")
    text = f"{name} listens on port {port} only at {_list(bound)}"
    fix = f"configure the service in {name} to listen on {_ANY_ADDRESS[address.version]}"
    if all(each.is_loopback for each in bound):
        return finding("fail", f"{text}, which other VMs cannot reach", fix)
    if address.version == 6 and all(each.version == 4 for each in bound):
        fix += "; or restart the VM that has no IPv4 address: formation vm restart VM"
    return finding("fail", f"{text}, but the traffic arrives over IPv{address.version} at {address}", fix)


def _fetch_listeners(cli: Cli, vm_id: str, *, name: str) -> list[Listener]:
    output = b"\n"
    with run_in_guest(cli, vm_id, None) as session:
        session.write(b"listeners\n")
        for frame in session.frames():
            output += frame.data if frame.kind is Kind.DATA else b""
            if output.endswith(b"\nend\n") or len(output) > _OUTPUT_SIZE_MAX_BYTES:
                break
    lines = output.decode("ascii", "replace").split("\n")
    if "listeners" not in lines:
        raise UnavailableError(
            f"the agent in {name} does not list its ports", hint=f"an earlier version booted it: formation vm restart {name}"
        )
    return parse_listeners(lines)


def _list(values: Iterable[object]) -> str:
    texts = list(dict.fromkeys(map(str, values)))
    return ", ".join(texts[:_SHOWN_COUNT_MAX]) + (", …" if len(texts) > _SHOWN_COUNT_MAX else "")
