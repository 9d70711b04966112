"""The node's typed settings, and the capacity that it offers to VMs."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, ip_address, ip_network
from pathlib import Path
from typing import Any, Literal

from formation.core.config import DETECTED_ADDRESSES, Value, check_socket_path, config_path
from formation.core.errors import HostError, UsageError
from formation.core.ids import AccountId, NodeId, check_label, host_label, public_key_of_account, public_key_of_node
from formation.core.linux.architecture import NATIVE, Architecture, find_architecture
from formation.core.linux.private_ranges import DEFAULT_MESH_RANGE
from formation.core.model.ipv4_range import parse_ipv4_range
from formation.core.model.peer_address import parse_peer_addresses
from formation.core.share import SHARE_LABEL_PREFIX
from formation.core.spec import PORT_MAX, Resources, parse_labels
from formation.core.units import GIB, MIB
from formation.net.config.egress import EgressTarget, parse_egress_targets
from formation.net.dns.index import is_host_name
from formation.net.dns.server import DnsSettings, Place
from formation.net.host.public_address import listening_of
from formation.net.host.resolver import machine_resolvers
from formation.net.ingress.haproxy.config import Limits
from formation.net.ingress.service import ROLE as INGRESS_ROLE
from formation.net.ingress.settings import IngressSettings
from formation.p2p.kad.dht import KadMode
from formation.pack.base.apt_sources import check_mirror
from formation.pack.oci.mirrors import Mirror, parse_mirrors
from formation.vmm.devices.shares import parse_offered
from formation.vmm.host.gpu import GpuSelector, parse_gpu_selectors
from formation.vmm.hypervisor.hardware import Share

# CPUs are overcommitted, because guests are often idle. Memory and disk are not.
VCPUS_PER_CORE = 2
# Reserved for the node, the page cache and the host's own services.
MEMORY_RESERVE_MIB = 1024
# A full file system corrupts guests, whose sparse disks then return I/O errors.
DISK_RESERVE_SHARE = 0.1


# An unprivileged port that does not clash with the host's resolver.
DNS_PLACE = ("127.0.0.1", 4753)
# Leaves space in a 253-character name for the service, VM and owner labels.
DNS_SUFFIX_LENGTH_MAX = 96
# Each role adds a few Kademlia records, each stored by 20 peers.
ROLE_COUNT_MAX = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """The settings of a node process. The configuration's `SETTINGS` table describes each one."""

    name: str
    data_dir: Path
    cache_dir: Path
    debian_mirror: tuple[str, ...] = ()
    registry_mirrors: tuple[Mirror, ...] = ()
    manifest: Path
    listen: tuple[str, ...]
    bootstrap: Mapping[NodeId, tuple[str, ...]] = field(default_factory=dict)
    allow_peers: frozenset[NodeId]
    deny_peers: frozenset[NodeId]
    network_key: Path | None
    security: Literal["noise", "tls", "both"]
    operators: frozenset[AccountId]
    """Includes the admins."""
    admins: frozenset[AccountId]
    users: frozenset[AccountId] = frozenset()
    """Accounts that may use the API on TCP, in addition to the operators."""
    upgraders: frozenset[AccountId] | None = None
    """The ids of the keys that may install code here; None selects the key that set this machine up."""
    kademlia: KadMode
    mdns: bool
    port_mapping: bool = False
    roles: tuple[str, ...]
    labels: Mapping[str, str] = field(default_factory=dict)
    relay: str
    """auto, on or off."""
    public_address: str
    """With `address_detection`, the address at startup; `NetService.public_address` is the current one."""
    address_detection: str = ""
    """auto or lan; empty if the public address is given."""
    routes_ports: bool = False
    dns: DnsSettings = field(default_factory=DnsSettings)
    dns_host: bool = True
    """Whether the host's resolver sends queries for the cluster's suffix to the node."""
    ingress: IngressSettings = field(default_factory=IngressSettings)
    mesh: bool = True
    """Whether to join the mesh if the host supports it."""
    mesh_ipv4_range: IPv4Network = field(default_factory=lambda: IPv4Network(DEFAULT_MESH_RANGE))
    """The range that this node votes for. The range in effect is in the replicated state."""
    mesh_port: int = 0
    """UDP port; 0 selects the default port or the next free one."""
    mesh_relay: str = "auto"
    """Whether to relay other nodes' tunnels: auto, on or off."""
    mesh_relay_mbit: int = 0
    """Bandwidth limit per relayed pair of nodes; 0 is unlimited."""
    api_socket: Path
    api_tcp: str
    api_certificate: Path | None = None
    """A certificate from a CA; None selects the self-signed one."""
    hypervisor: str
    accelerator: str
    architecture: Architecture = NATIVE
    """Of the VMs that this node offers to run."""
    vcpus: int
    memory_mib: int
    disk_gib: int
    image_gib: int = 0
    """Disk quota for images; 0 is unlimited."""
    image_mbit: int = 0
    """Bandwidth limit for image transfers in each direction, in Mbit/s; 0 is unlimited."""
    copy_mbit: int = 0
    """Bandwidth limit for background copies of disks in each direction, in Mbit/s; 0 is unlimited."""
    sleep_reserved_percent: int = 100
    vm_mbit: int = 0
    """Bandwidth limit per VM in each direction, in Mbit/s; 0 is unlimited."""
    has_vm_templates: bool = True
    vm_disk_mib: int = 0
    """Disk throughput limit per VM, in MiB/s; 0 is unlimited."""
    vm_reach: tuple[EgressTarget, ...] = ()
    """Addresses on this host and its private networks that VMs may reach."""
    gpus: tuple[GpuSelector, ...] | None = None
    """GPUs offered to VMs; None offers all that the host does not use."""
    shares: tuple[Share, ...] = ()
    """Host directories that VMs may mount."""
    keeps_awake: bool = False
    trial_days: int = 7
    dashboard_worker: tuple[str, ...] = ()
    """The command that carries out the dashboard's actions. It is a client, so the program that starts the node names it."""
    upgrade_command: tuple[str, ...] = ()
    """Likewise, the command that upgrades this machine when it gets a wheel's path or `--undo`."""
    log_level: str
    log_format: str


def node_settings(merged: Mapping[str, Value]) -> NodeSettings:
    """Extract and validate the node's settings from the merged configuration, whose types are checked. Raises `UsageError`."""

    def value(key: str) -> Any:
        return merged[f"node.{key}"].value

    name = value("name") or host_label(socket.gethostname())
    address, api_tcp = value("public_address"), value("api_tcp")
    if api_tcp:
        split_host_port(api_tcp)
    counted = ("vcpus", "memory_mib", "disk_gib", "image_gib", "vm_disk_mib", "trial_days")
    rates = ("image_mbit", "copy_mbit", "vm_mbit", "mesh_relay_mbit")
    dns = _dns(value("dns_suffix"), value("dns_listen"), value("dns_forward"))
    return NodeSettings(
        name=check_label(name, what="node.name"),
        data_dir=_absolute(value("data_dir")),
        has_vm_templates=value("vm_templates") == "on",
        cache_dir=_absolute(value("cache_dir")),
        debian_mirror=check_mirror(value("debian_mirror")),
        registry_mirrors=parse_mirrors(value("registry_mirrors")),
        manifest=_absolute(value("manifest")),
        listen=tuple(value("listen")),
        bootstrap=parse_peer_addresses(value("bootstrap"), what="node.bootstrap"),
        allow_peers=_node_ids(value("allow_peers"), "node.allow_peers"),
        deny_peers=_node_ids(value("deny_peers"), "node.deny_peers"),
        network_key=_absolute(value("network_key")) if value("network_key") else None,
        security=value("security"),
        operators=_account_ids(value("operators"), "node.operators") | _account_ids(value("admins"), "node.admins"),
        admins=_account_ids(value("admins"), "node.admins"),
        users=_account_ids(value("users"), "node.users"),
        upgraders=None if value("upgraders") == ["auto"] else _account_ids(value("upgraders"), "node.upgraders"),
        kademlia=value("kademlia"),
        mdns=value("mdns") == "on",
        port_mapping=value("port_mapping") == "on",
        roles=_roles(value("roles")),
        labels=_labels(value("labels")),
        relay=value("relay"),
        public_address=listening_of(address).address if address in DETECTED_ADDRESSES else address,
        address_detection=address if address in DETECTED_ADDRESSES else "",
        routes_ports=value("route_ports") == "on",
        dns=dns,
        dns_host=value("dns_host") != "off",
        ingress=_ingress(value, dns),
        mesh=value("mesh") != "off",
        mesh_ipv4_range=parse_ipv4_range(value("mesh_ipv4_range")),
        mesh_port=_port(value("mesh_port"), "node.mesh_port"),
        sleep_reserved_percent=_percent(value("sleep_reserved_percent"), "node.sleep_reserved_percent"),
        mesh_relay=value("mesh_relay"),
        api_socket=check_socket_path(_absolute(value("api_socket"))),
        api_tcp=api_tcp,
        api_certificate=_absolute(value("api_certificate")) if value("api_certificate") else None,
        hypervisor=value("hypervisor"),
        accelerator=value("accelerator"),
        architecture=find_architecture(value("architecture")) or NATIVE,
        vm_reach=parse_egress_targets(value("vm_reach"), what="node.vm_reach"),
        gpus=parse_gpu_selectors(value("gpus"), what="node.gpus"),
        shares=parse_offered(value("shares")),
        keeps_awake=value("keep_awake") == "on",
        log_level=value("log_level"),
        log_format=value("log_format"),
        **{key: value(key) for key in (*counted, *rates)},
    )


def _ingress(value: Callable[[str], Any], dns: DnsSettings) -> IngressSettings:
    acme, own = value("ingress_acme"), _absolute(value("data_dir")) / "net"
    if acme and not (acme.startswith("https://") and value("ingress_http")):
        hint = "use an https URL such as https://acme-v02.api.letsencrypt.org/directory, and a node.ingress_http other than 0"
        raise UsageError(f"node.ingress_acme: cannot obtain certificates from {acme[:80]!r}", hint=hint)
    given = value("ingress_certificates")
    key_id, key_file = value("ingress_acme_eab_key_id"), value("ingress_acme_eab_key_file")
    if bool(key_id) != bool(key_file):
        raise UsageError(
            "node.ingress_acme_eab_key_id and node.ingress_acme_eab_key_file must be set together",
            hint="the certificate authority issues both; store the HMAC key in a file that only the node's user can read",
        )
    if key_file and given and _absolute(key_file).resolve().is_relative_to(_absolute(given).resolve()):
        raise UsageError(
            "node.ingress_acme_eab_key_file is inside node.ingress_certificates, which the ingress proxy can read",
            hint="move the key file to another directory, and change that setting",
        )
    return IngressSettings(
        is_on=INGRESS_ROLE in _roles(value("roles")),
        http_port=_port(value("ingress_http"), "node.ingress_http"),
        https_port=_port(value("ingress_https"), "node.ingress_https"),
        port_ranges=_port_ranges(value("ingress_tcp"), "node.ingress_tcp"),
        certificates=_absolute(given) if given else own / "certificates" if acme else None,
        resolvers=None if value("ingress_proof") == "off" else dns.resolvers or machine_resolvers(),
        acme=acme,
        acme_eab_key_id=key_id,
        acme_eab_key_file=_absolute(key_file) if key_file else None,
        data_dir=own,
        limits=Limits(trusted_proxies=_networks(value("ingress_trusted_proxies"), "node.ingress_trusted_proxies")),
        lookup_resolvers=dns.resolvers or machine_resolvers(),
    )


def _networks(value: list[str], setting: str) -> tuple[str, ...]:
    found = []
    for text in value:
        try:
            # A zone is free text, which must not reach the proxy's files.
            found.append(str(ip_network(text.replace("%", " "))))
        except ValueError:
            hint = "write an address such as 127.0.0.1, or a network without host bits such as 192.0.2.0/24"
            raise UsageError(f"{setting}: {text[:60]!r} is not an IP address or network", hint=hint) from None
    return tuple(found)


def _node_ids(value: list[str], setting: str) -> frozenset[NodeId]:
    hint = "a node id looks like 12D3KooW…; formation peer list shows the peers' ids, and formation cluster node-id this node's"
    return frozenset(map(NodeId, _checked(value, setting, public_key_of_node, what="a node id", hint=hint)))


def _account_ids(value: list[str], setting: str) -> frozenset[AccountId]:
    hint = "formation key list shows your account ids"
    return frozenset(map(AccountId, _checked(value, setting, public_key_of_account, what="an account id", hint=hint)))


def _checked(value: list[str], setting: str, check: Callable[[Any], object], *, what: str, hint: str) -> list[str]:
    for text in value:
        try:
            check(text)
        except UsageError as exc:
            raise UsageError(f"{setting}: {text[:64]!r} is not {what}", hint=hint) from exc
    return value


def _port(value: int, setting: str) -> int:
    if value > PORT_MAX:
        raise UsageError(f"{setting}: {value} is not a port", hint=f"use a number from 0 to {PORT_MAX}")
    return value


def _percent(value: int, setting: str) -> int:
    if value > 100:
        raise UsageError(f"{setting}: {value} is not a percentage", hint="use a number from 0 to 100")
    return value


def _port_ranges(value: list[str], setting: str) -> tuple[tuple[int, int], ...]:
    found = []
    for text in value:
        first, _, last = text.partition("-")
        numbers = [int(part) if part.isascii() and part.isdigit() and len(part) <= 5 else 0 for part in (first, last or first)]
        if not 0 < numbers[0] <= numbers[1] <= PORT_MAX:
            raise UsageError(f"{setting}: {text[:40]!r} is not a port or port range", hint="for example: 5432 or 8000-8999")
        found.append((numbers[0], numbers[1]))
    return tuple(found)


def _labels(value: list[str]) -> dict[str, str]:
    labels = parse_labels(value, what="node.labels")
    for name in labels:
        if name.startswith(SHARE_LABEL_PREFIX):
            raise UsageError(
                f"node.labels: {name} is reserved; the node sets it automatically",
                hint="use node.shares to share directories with VMs",
            )
    return labels


def _roles(value: list[str]) -> tuple[str, ...]:
    roles = tuple(dict.fromkeys(check_label(role, what="node.roles") for role in value))
    if len(roles) > ROLE_COUNT_MAX:
        raise UsageError(f"node.roles: too many roles ({len(roles)})", hint=f"use at most {ROLE_COUNT_MAX} roles")
    return roles


def _dns(suffix: str, listen: list[str], forward: list[str]) -> DnsSettings:
    if not is_host_name(suffix) or len(suffix) > DNS_SUFFIX_LENGTH_MAX:
        raise UsageError(
            f"node.dns_suffix: {suffix[:80]!r} is not a domain", hint="use formation.internal, or a domain that you own"
        )
    is_auto = listen == ["auto"]
    listed = [] if listen == ["none"] else listen
    places = (DNS_PLACE,) if is_auto else tuple(_dns_endpoint(text, "node.dns_listen") for text in listed)
    for host, port in places:
        if ip_address(host).is_unspecified:
            raise UsageError(
                f"node.dns_listen: {host}:{port} is a wildcard address",
                hint="list specific addresses: a DNS answer must come from the address that was queried",
            )
    return DnsSettings(
        suffix=suffix,
        listen=places,
        must_listen=not is_auto,
        resolvers=tuple(_dns_endpoint(text, "node.dns_forward", port=53) for text in forward),
    )


def _dns_endpoint(text: str, setting: str, *, port: int = 0) -> Place:
    """Parse an IP address and port. `port` is the default, or 0 if the text must include one."""
    if port:
        try:
            return str(ip_address(text.strip("[]"))), port
        except ValueError:
            # Try again as HOST:PORT.
            pass
    host, given_port = split_host_port(text, what=setting)
    try:
        return str(ip_address(host)), given_port
    except ValueError as exc:
        raise UsageError(
            f"{setting}: {host[:80]!r} is not an IP address", hint="for example: 127.0.0.1:4753 or [::1]:4753"
        ) from exc


def split_host_port(text: str, *, what: str = "node.api_tcp") -> tuple[str, int]:
    """Split `HOST:PORT` or `[V6]:PORT`, or raise `UsageError`."""
    host, _, port = text.rpartition(":")
    # Check ASCII and length first: `isdigit` accepts superscripts, and int() rejects those and more than 4,300 digits.
    if not host or not (port.isascii() and port.isdigit() and len(port) <= 5) or int(port) > 65535:
        raise UsageError(f"{what}: {text!r} is not HOST:PORT", hint="for example: 127.0.0.1:4701")
    return host.strip("[]"), int(port)


def offered_capacity(settings: NodeSettings, *, stored_bytes: int = 0) -> Resources:
    """Return the configured capacity, defaulting to the host's resources minus the reserves.

    Args:
      stored_bytes: the space of the disks and copies that count against the capacity, and so must be part of it.

    Raises:
      HostError: the data directory's file system cannot be read.
    """
    try:
        memory_mib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // MIB
        disk_gib = int((shutil.disk_usage(settings.data_dir).free + stored_bytes) * (1 - DISK_RESERVE_SHARE)) // GIB
    except OSError as exc:
        raise HostError(
            f"cannot determine this host's capacity: {exc}", hint=f"check that {settings.data_dir} is a readable directory"
        ) from exc
    reserve_mib = min(MEMORY_RESERVE_MIB, memory_mib // 4)
    return Resources(
        vcpus=settings.vcpus or len(os.sched_getaffinity(0)) * VCPUS_PER_CORE,
        memory_mib=settings.memory_mib or memory_mib - reserve_mib,
        disk_gib=settings.disk_gib or disk_gib,
    )


def private_paths(settings: NodeSettings) -> tuple[Path, ...]:
    """Return the node's own files and directories."""
    config = config_path(os.environ, is_root=os.geteuid() == 0)
    files = (config, config.with_name("account.key"), settings.manifest, settings.network_key, settings.api_certificate)
    return (settings.data_dir, settings.cache_dir, settings.api_socket, *filter(None, files))


def _absolute(value: object) -> Path:
    return Path(os.path.abspath(os.path.expanduser(str(value))))
