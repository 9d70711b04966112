"""VM networks with their rules, devices and aliases, as stored in an account's key-value store.

Each statement is a separate entry (`ValuePut`), so concurrent changes do not conflict:

| key | value | meaning |
|---|---|---|
| `net/NAME` | empty | the network NAME exists |
| `net/NAME/with/ACCOUNT/OTHER` | empty | NAME is joined with that network once the other side agrees |
| `net/TARGET/in/PORT/SOURCE` | `allow` or `deny` | whether SOURCE may reach that port of TARGET |
| `net/NAME/device/DEVICE` | see `Device` | a laptop or phone without a node is in NAME |
| `net/NAME/alias/MEMBER` | names, separated by spaces | further DNS names in NAME for MEMBER, a VM id or a service |

TARGET is a network or a VM id, PORT is like `5432-tcp` or `any`, and SOURCE is `any` or `ACCOUNT/NAME`. A VM's spec lists its
networks. Accounts can store arbitrary entries, so invalid ones are ignored.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from formation.core.errors import UsageError
from formation.core.ids import VmId, check_label, is_vm_id, public_key_of_account, public_key_of_node, vm_id_of

if TYPE_CHECKING:
    from formation.core.crypto.keys import KeyPair

KEY_PREFIX = "net/"
DEFAULT_NETWORK = "default"
"""Every account has this network, and VMs are attached to it by default."""
# With two names and an account id, a key stays within the limit of 128 characters.
NETWORK_NAME_LENGTH_MAX = 24
# Per VM. Each network adds to the state on the nodes of the VM's peers. A reverse proxy may join one for each app.
NETWORK_COUNT_MAX = 64
OLDER_NETWORK_COUNT_MAX = 8
"""The limit without `Capability.MANY_NETWORKS`."""
# Per VM or service, and network. Compose files use two or three.
ALIAS_COUNT_MAX = 16
# RFC 1035 section 2.3.4.
ALIAS_LENGTH_MAX = 253
ANY = "any"
DEVICE_INFIX = "/device/"
"""A part of every device's key, for a quick test before `device_id_at`."""

# Compose allows underscores and dots in the names of services and containers.
_ALIAS = re.compile(r"[a-z0-9_][a-z0-9_-]{0,62}(\.[a-z0-9_][a-z0-9_-]{0,62})*")
_PORT = re.compile(r"([1-9][0-9]{0,4})(?:[/-](tcp|udp))?")
_PORT_MAX = 65_535
_ALLOW, _DENY = b"allow", b"deny"
# Allows only one encoding of each device.
_DEVICE = re.compile(r"(\w+) ([\w:]+) ([1-9][0-9]{0,11}) ([0-9a-f]{128})", re.ASCII)


class Network(NamedTuple):
    """A network of VMs."""

    account: str
    """AccountId."""
    name: str


class Port(NamedTuple):
    """A port of a VM."""

    number: int
    transport: str
    """tcp or udp."""

    def __str__(self) -> str:
        return f"{self.number}/{self.transport}"


@dataclass(frozen=True, slots=True)
class Association:
    """One side's consent to join two networks."""

    own: Network
    other: Network

    @property
    def key(self) -> str:
        """The key in the account's key-value store."""
        return f"{KEY_PREFIX}{self.own.name}/with/{self.other.account}/{self.other.name}"


@dataclass(frozen=True, slots=True)
class Rule:
    """A firewall rule that overrides the default access to a port."""

    account: str
    """The account that wrote the rule and owns the target."""
    target: str
    """Name of a network, or id of a VM."""
    port: Port | None
    """None: all ports."""
    source: Network | None
    """None: every source that has a route to the target."""
    is_allowed: bool = False

    @property
    def key(self) -> str:
        """The key in the account's key-value store. An allow rule and its deny rule share one key."""
        port = ANY if self.port is None else f"{self.port.number}-{self.port.transport}"
        source = ANY if self.source is None else "/".join(self.source)
        return f"{KEY_PREFIX}{self.target}/in/{port}/{source}"

    @property
    def value(self) -> bytes:
        """The value in the account's key-value store."""
        return _ALLOW if self.is_allowed else _DENY


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """A laptop or a phone in a network."""

    network: Network
    name: str
    """DNS label, unique within the network."""
    gateway: str
    """NodeId of the node through which the device reaches the network."""
    invitation: str
    """AccountId of the one-time key that registers the device's WireGuard key."""
    expires_s: int
    """When the invitation expires, in seconds since the Unix epoch. A device that has joined stays."""
    proof: bytes
    """The invitation key's signature of the account, network and name, so that no other device can reuse the invitation."""

    @property
    def key(self) -> str:
        """The key in the account's key-value store."""
        return device_key(self.network.name, self.name)

    @property
    def value(self) -> bytes:
        """The value in the account's key-value store."""
        return f"{self.gateway} {self.invitation} {self.expires_s} {self.proof.hex()}".encode()


@dataclass(frozen=True, slots=True)
class Aliases:
    """Further DNS names of a VM or service within one network."""

    network: Network
    target: str
    """Id of a VM, or name of a service."""
    names: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        """The key in the account's key-value store."""
        return f"{KEY_PREFIX}{self.network.name}/alias/{self.target}"

    @property
    def value(self) -> bytes:
        """The value in the account's key-value store."""
        return " ".join(self.names).encode()


Statement = Network | Association | Rule | Device | Aliases


def network_key(name: str) -> str:
    """Return the key of the entry that declares a network."""
    return KEY_PREFIX + name


def invite_device(network: Network, name: str, *, gateway: str, key: KeyPair, expires_s: int) -> Device:
    """Create the statement that invites a device. `key` is a new key pair to give to the invited device."""
    proof = key.sign(_device_identity(network, name))
    return Device(network=network, name=name, gateway=gateway, invitation=key.account_id, expires_s=expires_s, proof=proof)


def device_key(network: str, name: str) -> str:
    """Return the key of the entry that adds a device to a network."""
    return f"{KEY_PREFIX}{network}/device/{name}"


def device_id_at(value_id: str) -> VmId | None:
    """Return the id of the device whose entry has this value id (`ACCOUNT/KEY`), or None for another entry.

    The id is in the VM id space. Forging another's requires an 80-bit SHA-256 preimage.
    """
    match value_id.split("/"):
        case [account, "net", network, "device", name]:
            return vm_id_of(sha256(f"formation-device {account} {network} {name}".encode()).digest())
    return None


def check_network_name(name: str, *, what: str) -> str:
    """Return `name`, or raise UsageError if it is not a valid network name."""
    check_label(name, what=what)
    if len(name) > NETWORK_NAME_LENGTH_MAX or is_vm_id(name) or name == ANY:
        raise UsageError(
            f"{what}: {name!r} is not a valid network name",
            hint=f"use at most {NETWORK_NAME_LENGTH_MAX} characters; VM ids and the name any are reserved",
        )
    return name


def check_networks(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return a VM's network names, or raise UsageError if they are invalid, repeated or too many."""
    if len(names) > NETWORK_COUNT_MAX:
        raise UsageError(f"networks: too many ({len(names)})", hint=f"a VM can be in at most {NETWORK_COUNT_MAX}")
    for name in names:
        check_network_name(name, what="network")
    if len(set(names)) != len(names):
        raise UsageError("networks: duplicate network", hint="list each network once")
    return names


def check_aliases(names: Iterable[str]) -> tuple[str, ...]:
    """Return aliases in lower case without duplicates, or raise UsageError if they are invalid or too many."""
    found = tuple(dict.fromkeys(name.lower() for name in names))
    if len(found) > ALIAS_COUNT_MAX:
        raise UsageError(f"alias: too many ({len(found)})", hint=f"a VM can have at most {ALIAS_COUNT_MAX} in each network")
    for name in found:
        if len(name) > ALIAS_LENGTH_MAX or not _ALIAS.fullmatch(name) or name.rpartition(".")[2] == "localhost":
            raise UsageError(
                f"alias: {name[:80]!r} is not a valid name",
                hint="use letters, digits, _ and -, with at most 63 between dots; localhost is reserved",
            )
    return found


def parse_port(text: str) -> Port | None:
    """Parse `5432` or `53/udp`, or return None for `all`. Raises UsageError for anything else."""
    if text == "all":
        return None
    found = _PORT.fullmatch(text)
    if found is None or int(found[1]) > _PORT_MAX:
        raise UsageError(f"PORT: {text[:40]!r} is not a valid port", hint="write 5432, 53/udp or all")
    return Port(int(found[1]), found[2] or "tcp")


def read_statement(account: str, key: str, value: bytes | None) -> Statement | None:
    """Decode a key-value entry as a network statement, or return None if it is not one."""
    if value is None or not key.startswith(KEY_PREFIX):
        return None
    try:
        match key.split("/")[1:]:
            case [name]:
                return Network(account, check_network_name(name, what="name"))
            case [name, "with", *other]:
                return Association(Network(account, check_network_name(name, what="name")), _read_network(other))
            case [name, "device", device]:
                return _read_device(Network(account, check_network_name(name, what="name")), device, value)
            case [name, "alias", target]:
                network = Network(account, check_network_name(name, what="name"))
                names = check_aliases(value.decode("ascii", "replace").split())
                return Aliases(network, check_label(target, what="target"), names)
            case [target, "in", port, *source] if value in (_ALLOW, _DENY):
                if not is_vm_id(target):
                    check_network_name(target, what="target")
                rule = Rule(
                    account,
                    target,
                    None if port == ANY else parse_port(port),
                    None if source == [ANY] else _read_network(source),
                    value == _ALLOW,
                )
                # Accept only the canonical key: `5432-tcp`, never `5432`.
                return rule if rule.key == key else None
    except UsageError:
        pass
    return None


def _read_device(network: Network, name: str, value: bytes) -> Device | None:
    # Imported here because the codec would slow down CLI startup.
    from formation.core.codec import verify_ed25519

    found = _DEVICE.fullmatch(value.decode("ascii", "replace"))
    if found is None:
        return None
    gateway, invitation, expires_s, proof = found.groups()
    public_key_of_node(gateway)
    check_label(name, what="device")
    if not verify_ed25519(public_key_of_account(invitation), _device_identity(network, name), bytes.fromhex(proof)):
        return None
    return Device(
        network=network,
        name=name,
        gateway=gateway,
        invitation=invitation,
        expires_s=int(expires_s),
        proof=bytes.fromhex(proof),
    )


def _device_identity(network: Network, name: str) -> bytes:
    return f"formation-device {network.account}/{device_key(network.name, name)}".encode()


def _read_network(words: list[str]) -> Network:
    if len(words) != 2:
        raise UsageError("not a network", hint="ACCOUNT/NAME")
    public_key_of_account(words[0])
    return Network(words[0], check_network_name(words[1], what="name"))
