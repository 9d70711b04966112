"""What the ingress service gives its data plane, and gets back: listen addresses, routes and status."""

from __future__ import annotations

import msgspec

from formation.core.crypto.ownership import Ownership

Place = tuple[str, int]
"""(IP address, port)."""
Listening = tuple[str, str, int]
"""(`http`, `https` or `tcp`; IP address; port)."""


class Backend(msgspec.Struct, array_like=True, frozen=True):
    """A port of a guest."""

    vm_id: str
    guest_port: int
    node_id: str
    """The guest's node, if that is not this one."""
    place: Place | None
    """The local address of the port, if the guest is on this node."""
    is_well: bool
    direct: Place | None = None
    """The address at which HAProxy reaches the port itself; None if the node has to relay the connections."""
    may_sleep: bool = False
    """Whether a probe could wake the guest."""
    ownership: Ownership | None = None
    """For a private route, the proof that this node belongs to the guest's owner, which the guest's node requires."""
    is_gated: bool = False
    """Whether connections are to wait until its app's gate opens."""


class Route(msgspec.Struct, array_like=True, frozen=True):
    """The backends of a hostname or port."""

    backends: tuple[Backend, ...]
    tls_backends: tuple[Backend, ...]
    """Backends that terminate TLS themselves."""
    tells_client: bool
    target: str = ""
    """Identifies the VM or service across accounts. Routes with the same target and port share their backends."""
    redirects: bool = False
    """Whether HTTP is redirected to HTTPS while there is a certificate."""
    shows_visitor: bool = False
    """Whether the relay is to take all connections, so that the guest sees each visitor's address."""
    masks_outside: bool = False
    """Whether TCP and undecrypted TLS from the internet must otherwise not come from this node's private address."""
    source: str = ""
    """This node's IPv4 address on the mesh; empty if it has none."""
    is_private: bool = False
    """Whether only visitors from the LAN and the mesh are admitted."""


class Table(msgspec.Struct, frozen=True, kw_only=True):
    """One ingress node's routing table."""

    hosts: dict[str, Route] = {}
    ports: dict[int, Route] = {}
    challenges: dict[str, str] = {}
    """ACME challenge responses, keyed by hostname and path."""


class ProxyConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The proxy's complete configuration."""

    places: tuple[Listening, ...]
    table: Table


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The proxy's status."""

    lacks: dict[str, str] = {}
    """Listeners and certificates that failed, with the reason."""
    certificates: tuple[str, ...] = ()
    """The names that have a certificate."""
    challenges: tuple[str, ...] = ()
    """The ACME challenges that the proxy currently serves."""
    connection_count: int = 0
    open_count: int = 0
    request_count: int = 0
    refused_count: int = 0
