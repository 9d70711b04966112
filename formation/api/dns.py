"""The cluster's DNS zone, and the hostnames and ports that the ingress publishes."""

from typing import NotRequired, TypedDict

from formation.api import Operation


class DnsServerStatus(TypedDict):
    """A node's DNS server, with its listen addresses and upstream resolvers."""

    suffix: str
    listen: list[str]
    why_off: str
    forward: list[str]


class DnsMachine(TypedDict):
    """A VM or a node that a name leads to."""

    id: str
    name: str
    address: str
    ports: list[tuple[int, str, int]]
    """The guest's port, the transport and the published port."""
    is_well: bool


class DnsName(TypedDict):
    """A name of the zone, which leads either to `addresses` or to `machines`."""

    name: str
    kind: str
    owner: str
    short_names: NotRequired[list[str]]
    addresses: list[str]
    machines: list[DnsMachine]


class DnsRecord(TypedDict):
    """A resource record."""

    name: str
    ttl_s: int
    type: str
    data: str


class DnsAnswer(TypedDict):
    """The records that answer a query."""

    name: str
    answers: list[DnsRecord]


class DnsTopLabel(TypedDict):
    """A label directly below the cluster's suffix; `owner` is empty if it is not claimed."""

    is_reserved: bool
    owner: str


class ShownPublication(TypedDict):
    """A published hostname or TCP port, and the VM or service that it leads to."""

    name: str
    owner: str
    to: str
    port: int
    tls_port: int
    tells_client: bool
    """Whether the guest gets the client's address by the PROXY protocol."""
    redirects: NotRequired[bool]
    is_private: NotRequired[bool]
    """Whether only the LAN and the mesh may use it."""
    domain: NotRequired[str]
    """The domain of this node that covers the hostname, which then needs no TXT record; empty if there is none."""
    vm_count: int
    well_count: int
    lack: str
    """Why it is not served; empty if it is."""


class ShownDomain(TypedDict):
    """A domain whose DNS records this node may change."""

    name: str
    owner: str
    provider: str
    address: str
    """The address to which the node has pointed the wildcard; empty if it leaves that record alone."""
    certificate_ends_s: int
    """When the wildcard certificate expires, in seconds since the epoch; 0 if there is none yet."""


class RemovedDomain(TypedDict):
    """The result of removing a domain."""

    name: str
    error: str
    """Why its DNS records could not be deleted; empty if they were."""


class IngressStatus(TypedDict):
    """A node's ingress, and what the cluster publishes."""

    is_ingress: bool
    """Whether it has the ingress role. Without that, it serves only its domains."""
    http_port: int
    https_port: int
    listen_addresses: NotRequired[list[str]]
    is_loopback_only: NotRequired[bool]
    lacks: dict[str, str]
    """The listeners and certificates that failed, with the reason."""
    certificates: list[str]
    published: list[ShownPublication]
    domains: NotRequired[list[ShownDomain]]


class ShownRole(TypedDict):
    """The ingress settings of a node."""

    node_id: str
    node: str
    http_port: int
    https_port: int
    port_ranges: list[list[int]]
    acme: str
    needs_proof: bool
    trusted_proxies: list[str]
    is_inherited: bool


class LostRoles(TypedDict):
    """The ingress roles that no live node of an owner has taken over."""

    roles: list[ShownRole]


# DNS lookups, and two calls of a provider that may each take 90 s.
_DOMAIN_TIMEOUT_S = 300.0

GET_DNS = Operation("GET", "/v1/dns", DnsServerStatus)
LIST_DNS_NAMES = Operation("GET", "/v1/dns/names", list[DnsName])
QUERY_DNS = Operation("GET", "/v1/dns/query", DnsAnswer)
GET_DNS_TOP = Operation("GET", "/v1/dns/tops/{label}", DnsTopLabel)
GET_INGRESS = Operation("GET", "/v1/net/ingress", IngressStatus)
LIST_LOST_ROLES = Operation("GET", "/v1/net/ingress-roles/{ref}", LostRoles)
SET_INGRESS_ROLE = Operation("POST", "/v1/net/ingress-roles/{ref}", LostRoles)
ADD_DOMAIN = Operation("POST", "/v1/net/domains/{ref}", ShownDomain, _DOMAIN_TIMEOUT_S)
REMOVE_DOMAIN = Operation("POST", "/v1/net/domains/{ref}/remove", RemovedDomain, _DOMAIN_TIMEOUT_S)
