"""What a node and its ingress program say to one another: where to listen, who is behind what, and how it goes."""

from __future__ import annotations

import msgspec

Place = tuple[str, int]
"""(IP address, port)."""
JOINED = b"\x01"
"""What the program hears first on a connection to a guest of another node, when that has taken it."""
Listening = tuple[str, str, int]
"""(`http`, `https` or `tcp`; IP address; port)."""


class Backend(msgspec.Struct, array_like=True, frozen=True):
    """A port of a guest."""

    vm_id: str
    guest_port: int
    node_id: str
    """Who has the guest, where that is another node."""
    place: Place | None
    """Where this machine reaches the port, where it has the guest itself."""
    is_well: bool


class Route(msgspec.Struct, array_like=True, frozen=True):
    """Where connections or requests go."""

    backends: tuple[Backend, ...]
    tls_backends: tuple[Backend, ...]
    """For a hostname whose guests end TLS themselves."""
    tells_client: bool


class Table(msgspec.Struct, frozen=True, kw_only=True):
    """What one ingress node takes in."""

    hosts: dict[str, Route] = {}
    ports: dict[int, Route] = {}
    challenges: dict[str, str] = {}
    """Hostname and path -> what an authority for certificates is told there."""


class Orders(msgspec.Struct, frozen=True, kw_only=True):
    """All that holds from now on."""

    places: tuple[Listening, ...]
    table: Table


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """How it goes."""

    lacks: dict[str, str] = {}
    """Where it cannot listen, or which certificate it cannot use, and why."""
    certificates: tuple[str, ...] = ()
    """Names that it ends TLS for."""
    challenges: tuple[str, ...] = ()
    """Those of its table."""
    connection_count: int = 0
    open_count: int = 0
    request_count: int = 0
    refused_count: int = 0
