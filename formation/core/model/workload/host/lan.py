"""A container's links to its node's LAN: what its files ask for, and what its node reports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

# A home has a main network, and perhaps VLANs for devices, cameras and guests. As in pack/guest/net/lan/link.c.
LAN_LINK_COUNT_MAX = 4
# Each is a listener on each of the owner's nodes. An Omada controller, which has the most, opens about 15.
LISTENING_PORT_COUNT_MAX = 32
# Every node stores them in the container's record.
LOOPBACK_PORT_COUNT_MAX = 64
PROBLEM_LENGTH_MAX = 400
_HINT_SEPARATOR = "; "
BROADCAST_PORTS = (67, 68, 137, 138, 1900, 3702, 5353)
"""DHCP, NetBIOS, SSDP, WS-Discovery and mDNS. Publishing them is of no use, and their host often has them itself."""

INTERFACE_PATTERN = r"[A-Za-z0-9_.-]{1,15}"
MAC_PATTERN = r"[0-9a-f][02468ace](:[0-9a-f]{2}){5}"
_BYTE = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
ADDRESS_PATTERN = rf"{_BYTE}(\.{_BYTE}){{3}}"

_Address = Annotated[str, msgspec.Meta(pattern=rf"\A({ADDRESS_PATTERN})?\Z")]
_Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


class LanLink(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """An interface on the LAN. The node chooses whatever is empty."""

    parent: Annotated[str, msgspec.Meta(pattern=rf"\A({INTERFACE_PATTERN})?\Z")] = ""
    """The host's interface."""
    subnet: Annotated[str, msgspec.Meta(pattern=rf"\A({ADDRESS_PATTERN}/([12]?[0-9]|30))?\Z")] = ""
    address: _Address = ""
    """Empty: by DHCP."""
    gateway: _Address = ""
    mac: Annotated[str, msgspec.Meta(pattern=rf"\A({MAC_PATTERN})?\Z")] = ""


class LoopbackPort(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A port that another service of the app publishes, and that the host network has on 127.0.0.1."""

    service: Annotated[str, msgspec.Meta(max_length=63)]
    transport: Literal["tcp", "udp"]
    host_port: _Port
    guest_port: _Port


class LanOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The result of `network_mode: host`, or of macvlan networks."""

    links: Annotated[tuple[LanLink, ...], msgspec.Meta(max_length=LAN_LINK_COUNT_MAX)] = ()
    is_host_network: bool = False
    """All such containers of an app share one network namespace, and its links."""
    loopback_ports: Annotated[tuple[LoopbackPort, ...], msgspec.Meta(max_length=LOOPBACK_PORT_COUNT_MAX)] = ()
    """The other services' specs do not tell these, because a clone has other host ports."""


class LanStatus(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """How a running container is reached on the LAN."""

    addresses: Annotated[tuple[_Address, ...], msgspec.Meta(max_length=LAN_LINK_COUNT_MAX)] = ()
    ports: Annotated[tuple[_Port, ...], msgspec.Meta(max_length=LISTENING_PORT_COUNT_MAX)] = ()
    """The TCP ports that listen on all addresses. Only one of the containers in a namespace has them."""
    problem: Annotated[str, msgspec.Meta(max_length=PROBLEM_LENGTH_MAX)] = ""
    """Why a link has no address, as `encode_problem` returns it; empty if all have one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LanProblem:
    """Why a link has no address, and what its owner can do about that."""

    cause: str
    hint: str = ""

    def __str__(self) -> str:
        return f"{self.cause}{_HINT_SEPARATOR}{self.hint}" if self.hint else self.cause


def encode_problem(problem: LanProblem) -> str:
    """Return the stored form of a problem: `CAUSE; HINT` or `CAUSE`, cut to `PROBLEM_LENGTH_MAX` characters.

    `LanStatus` is replicated, and older nodes write it and reject unknown fields. So the hint cannot have a field of its own.
    """
    return str(problem)[:PROBLEM_LENGTH_MAX]


def decode_problem(stored: str) -> LanProblem:
    """Read the form of `encode_problem`. The cause ends at the first separator, and the hint may contain further ones."""
    cause, _, hint = stored.partition(_HINT_SEPARATOR)
    return LanProblem(cause=cause, hint=hint)
