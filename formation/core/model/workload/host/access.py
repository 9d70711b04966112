"""Permissions: what an app may use of its host and that host's LAN. Pure.

A permission is the word that users type, in canonical form:

| permission | the app may |
|---|---|
| `host`, `host:PORT` | connect to its node's addresses, except those on loopback |
| `lan`, `lan:PORT` | connect to other machines in `LAN_NETWORKS` |
| `ADDRESS[/LENGTH][:PORT]` | connect to that part of `LAN_NETWORKS`, which may include its node |
| `storage:HOST[:PORT]` | mount the NFS and CIFS shares of that server |
| `lan-address` | have an address of its own on the LAN |
| `docker-api` | read its account's services through the Docker socket |
| `/dev/NAME` | use that serial device, or on the host any device |
| `host-kernel` | run on its host's kernel. The others in this table apply only there |
| `read:PATH` | read that path of the host's system |
| `host-pids`, `host-network` | join those namespaces of the host |
| `device-rule:RULE`, `cdi:NAME` | use the devices of a cgroup rule, or of a name in the Container Device Interface |
| `cap:NAME`, `unconfined`, `privileged` | have a further capability, no seccomp filter, or all of that and all devices |
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network

from formation.core.errors import UsageError

HOST, LAN, LAN_ADDRESS, DOCKER_API = "host", "lan", "lan-address", "docker-api"
STORAGE_PREFIX = "storage:"
HOST_KERNEL, HOST_PIDS, HOST_NETWORK = "host-kernel", "host-pids", "host-network"
UNCONFINED, PRIVILEGED = "unconfined", "privileged"
READ_PREFIX, DEVICE_RULE_PREFIX, CDI_PREFIX, CAPABILITY_PREFIX = "read:", "device-rule:", "cdi:", "cap:"
DEVICE_RULE_PATTERN = r"[abc] (\*|[0-9]{1,4}):(\*|[0-9]{1,7}) [rwm]{1,3}"
CDI_NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}/[A-Za-z0-9._-]{1,63}=[A-Za-z0-9._:-]{1,100}"
ACCESS_VERB = "access.change"
"""The verb of the permit with which an owner changes permissions from another machine."""
HOST_GATEWAY = IPv4Address("172.17.0.1")
"""The address at which a guest finds its host, as on Docker's default bridge."""
HOST_NAME = "host.docker.internal"
LAN_NETWORKS = tuple(map(IPv4Network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "198.18.0.0/15")))
METADATA_NETWORK = IPv4Network("100.100.100.0/24")
"""Alibaba's metadata service and Tailscale's local API are here. No permission includes it."""
# Each permission adds rules that every datagram passes.
PERMISSION_COUNT_MAX = 64
# The names in /dev/serial/by-id have up to 255 characters.
PERMISSION_LENGTH_MAX = 300

_PORT_MAX = 65535
_SERVER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}(:[0-9]{1,5})?")
_ON_HOST = re.compile(
    rf"{READ_PREFIX}/.*|{DEVICE_RULE_PREFIX}{DEVICE_RULE_PATTERN}|{CDI_PREFIX}{CDI_NAME_PATTERN}|{CAPABILITY_PREFIX}[A-Z_]{{1,32}}"
)
_TAKEOVER = "with which it can take over the machine"
_HOST_PHRASES = {
    HOST_KERNEL: "run on the host's kernel, as in Docker, without a VM around it",
    HOST_PIDS: "see and signal the host's processes",
    HOST_NETWORK: "use the host's network, with its ports on localhost and its LAN",
    UNCONFINED: "make any system call",
    PRIVILEGED: f"have all of root's rights and devices, {_TAKEOVER}",
}
_ROOT_CAPABILITIES = ("ALL", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO", "SYS_PTRACE", "DAC_READ_SEARCH", "BPF")
_FORMS = f"use {LAN}, {HOST}, an address such as 192.168.1.5:445, {LAN_ADDRESS}, {DOCKER_API}, or a device such as /dev/ttyUSB0"


@dataclass(frozen=True, slots=True)
class Destination:
    """The parts of a permission to connect."""

    target: IPv4Network | str
    """A network, `HOST` or `LAN`."""
    port: int = 0
    """0: every port."""

    def __str__(self) -> str:
        return str(self.target).removesuffix("/32") + (f":{self.port}" if self.port else "")


def parse_permission(text: str) -> str:
    """Return a permission in canonical form. Raises `UsageError`."""
    path = text.removeprefix(READ_PREFIX)
    is_plain = posixpath.normpath(path) == path and text.isprintable() and len(text) <= PERMISSION_LENGTH_MAX
    if is_device(text) and not is_plain:
        raise UsageError(f"{text[:80]!r} is not a plain device path", hint="write it like /dev/ttyUSB0")
    if text.startswith(READ_PREFIX) and not (is_plain and path.startswith("/")):
        raise UsageError(f"{text[:80]!r} does not name a plain path", hint=f"write it like {READ_PREFIX}/proc")
    if text.startswith(STORAGE_PREFIX) and not _SERVER.fullmatch(text.removeprefix(STORAGE_PREFIX)):
        raise UsageError(f"{text[:80]!r} does not name a file server", hint=f"write it like {STORAGE_PREFIX}nas.lan")
    return text.lower() if text.startswith(STORAGE_PREFIX) else str(destination_of(text) or text)


def is_permission(text: str) -> bool:
    """Whether a text is a permission in canonical form."""
    try:
        return parse_permission(text) == text
    except UsageError:
        return False


def is_device(permission: str) -> bool:
    """Whether a permission is for a device."""
    return permission == "/dev" or permission.startswith("/dev/")


def is_for_host(permission: str) -> bool:
    """Whether a permission means something only on the host's kernel. Only root of a machine can give it."""
    return permission in _HOST_PHRASES or _ON_HOST.fullmatch(permission) is not None


def is_local(permission: str) -> bool:
    """Whether a permission belongs to one node, and must be given on its machine."""
    return is_device(permission) or is_for_host(permission)


def destination_of(permission: str) -> Destination | None:
    """Return where a permission lets an app connect; None for the other kinds. Raises `UsageError`."""
    if permission in (LAN_ADDRESS, DOCKER_API) or is_local(permission) or permission.startswith(STORAGE_PREFIX):
        return None
    target, has_port, digits = permission.partition(":")
    try:
        port = int(digits) if has_port else 0
        if has_port and not 0 < port <= _PORT_MAX:
            raise ValueError(port)
        if target in (HOST, HOST_NAME, LAN):
            return Destination(LAN if target == LAN else HOST, port)
        network = IPv4Network(target)
    except ValueError:
        raise UsageError(f"{permission[:80]!r} is not a permission", hint=_FORMS) from None
    if not is_on_lan(network):
        hint = f"public addresses need no permission, and this machine is `{HOST}`; any other needs node.vm_reach"
        raise UsageError(f"{target} is not a LAN address", hint=hint)
    return Destination(HOST if network == IPv4Network(HOST_GATEWAY) else network, port)


def is_on_lan(network: IPv4Network) -> bool:
    """Whether a permission can name this network."""
    return any(map(network.subnet_of, LAN_NETWORKS)) and not network.subnet_of(METADATA_NETWORK)


def permissions_to_reach(host: str, port: int = 0) -> tuple[str, ...]:
    """Return what an app needs to connect to an address, or to a name on the LAN, which may be that of its own node."""
    if host == HOST_NAME:
        return (str(Destination(HOST, port)),)
    try:
        network = IPv4Network(IPv4Address(host))
    except ValueError:
        return str(Destination(LAN, port)), str(Destination(HOST, port))
    return (parse_permission(str(Destination(network, port))),) if is_on_lan(network) else ()


def is_covered(permission: str, allowed: Iterable[str]) -> bool:
    """Whether a permission is among others, or is a part of one."""
    if permission.startswith(STORAGE_PREFIX):
        return any(each in (permission, permission.rpartition(":")[0]) for each in allowed)
    inner = destination_of(permission)
    return any(each == permission or _includes(destination_of(each), inner) for each in allowed)


def _includes(outer: Destination | None, inner: Destination | None) -> bool:
    if outer is None or inner is None or outer.port not in (0, inner.port):
        return False
    if isinstance(inner.target, str):
        return inner.target == outer.target
    return outer.target == LAN if isinstance(outer.target, str) else inner.target.subnet_of(outer.target)


def describe_permission(permission: str) -> str:
    """Return a phrase that continues `the app may`."""
    if destination := destination_of(permission):
        if not isinstance(destination.target, str):
            return f"connect to {permission}"
        port = f"port {destination.port} of " if destination.port else ""
        return f"connect to {port}{'its host' if destination.target == HOST else 'any machine on the LAN'}"
    if permission == LAN_ADDRESS:
        return "join the LAN with an address of its own"
    if permission == DOCKER_API:
        return "read the state, labels and logs of all of its account's services"
    if permission.startswith(STORAGE_PREFIX):
        server = permission.removeprefix(STORAGE_PREFIX)
        return f"mount shares of {server}{'' if ':' in server else ' and connect to any of its ports'}"
    kind, _, name = permission.partition(":")
    phrases = {
        READ_PREFIX: f"read the host's {name}",
        DEVICE_RULE_PREFIX: f"use the devices {name}",
        CDI_PREFIX: f"use the device {name}",
        CAPABILITY_PREFIX: f"have the capability {name}" + (f", {_TAKEOVER}" if name in _ROOT_CAPABILITIES else ""),
    }
    return _HOST_PHRASES.get(permission) or phrases.get(f"{kind}:") or f"use the device {permission}"


def allow_command(app: str, permissions: Iterable[str], *, account: str = "") -> str:
    """Return the command that allows permissions: for the app's owner, or with `account` for a node's operator."""
    return shlex.join(("formation", "app", "allow", app, *permissions, *(("--account", account) if account else ())))
