"""The interface to a WireGuard device, implemented by `WireGuardKernel` and `WireGuardGo`.

Rules: (1) a live device is changed incrementally, never replaced; (2) an address belongs to one peer, so assigning it to
another moves it atomically; (3) a recently active peer's endpoint is its packets' source, and records do not override it; (4)
all calls are idempotent. Keys are Curve25519. Source: Donenfeld 2017, "WireGuard: Next Generation Kernel Network Tunnel".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from typing import Protocol

from formation.core.errors import HostError

Address = IPv4Address | IPv6Address


class NoWireGuardError(HostError):
    """The kernel has no WireGuard, and wireguard-go is missing or too old."""


class PortTakenError(HostError):
    """Another process uses the UDP port."""


# WireGuard's recommendation, because many NATs drop a UDP mapping after 30 s.
KEEPALIVE_S = 25


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A peer's IP address and UDP port."""

    address: Address
    port: int

    @property
    def is_somewhere(self) -> bool:
        """Whether the address is unicast: not unspecified, multicast or broadcast."""
        address = self.address
        return not (address.is_unspecified or address.is_multicast or address.packed == b"\xff" * 4)

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}" if self.address.version == 6 else f"{self.address}:{self.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """A peer's state on the device."""

    endpoint: Endpoint | None = None
    addresses: frozenset[Address] = frozenset()
    """The peer's allowed IPs."""
    heard_ms: int = 0
    """The time of the last handshake in milliseconds since the Unix epoch; 0 if there was none."""
    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerChange:
    """A change to one peer, which is created if it does not exist."""

    key: bytes
    endpoint: Endpoint | None = None
    """None leaves the endpoint unchanged."""
    added: frozenset[Address] = frozenset()
    removed: frozenset[Address] = frozenset()
    is_gone: bool = False


def in_order(addresses: Iterable[Address]) -> list[Address]:
    """Sort addresses of both families, which cannot be compared directly."""
    return sorted(addresses, key=lambda address: address.packed)


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """The state of a WireGuard device."""

    key: bytes = b""
    """The device's public key; empty if it has none yet."""
    port: int = 0
    """The UDP listen port."""
    peers: Mapping[bytes, Peer] = field(default_factory=dict)


class WireGuard(Protocol):
    """A WireGuard device."""

    async def start(self) -> None:
        """Create the device in its namespace. Idempotent."""

    async def stop(self) -> None:
        """Remove the device. Idempotent."""

    async def ended(self) -> None:
        """Wait until the device needs `start` again."""

    async def read(self) -> Device:
        """Return the device's state.

        Raises:
          HostError: the device does not respond.
        """

    async def set_own(self, private_key: bytes, port: int) -> None:
        """Set the private key and listen port. Peers must learn a new key, but existing sessions continue.

        Raises:
          PortTakenError: the port is in use.
          HostError: the device rejected the change.
        """

    async def change_peers(self, changes: Iterable[PeerChange]) -> None:
        """Apply changes to these peers only.

        Raises:
          HostError: the device rejected the change.
        """
