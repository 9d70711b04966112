"""Splits a service into *facts*, such as "web joins network shop". Pure, and part of the replicated rules.

A workflow's scope is a set of facts. An event is inside it if each fact that the event brings about is in the set, so the
runner is free to plan again, and to use stand-ins and replicas.

Specs are read as plain JSON, so that all versions derive the same facts from a release. A field that this module does not
name is part of the fact `definition`, and so cannot differ from what was signed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from typing import Any, NamedTuple

import msgspec

from formation.core.codec import sha256
from formation.core.share import NODE_ID_LABEL
from formation.core.spec.records import FAILOVER_S_DEFAULT, VmSpec

# Only a second preimage helps a runner, because the owner chooses the facts.
FINGERPRINT_SIZE_BYTES = 12

IMAGE_FIELDS = ("image", "other_images", "health", "expose")
"""What a new image of the same tag may change."""
_CREATION_FIELDS = ("gpus", "cpu_pin", "source", "from_point", "root_of", "is_app_vm", "runs_in", "clone_of", "is_sealed")
_SEPARATE_FIELDS = (
    *("name", "app", "replica", "scaling", "stands_in_for", "publish", "local_ports", "networks", "volumes", "named_volumes"),
    *("only_on", "failover_s", "when_cut_off", "copies"),
)
# These give no access and delete nothing, or only the state machine writes them.
_FREE_FIELDS = (
    *("disk_gib", "is_root_growing", "sleep_after_s", "apart", "desired", "generation", "runs_in_id", "next_failover"),
    *("recovery", "boot_generation", "restore", "snapshots", "revision", "previous", "trial", "next_trial_s", "reverted"),
    *("boot_revision", "root_revision", "chosen_revision", "maintenance_generation", "placed_architecture", "returning"),
    "restore_failure",
)
_NAMED_FIELDS = frozenset((*IMAGE_FIELDS, *_CREATION_FIELDS, *_SEPARATE_FIELDS, *_FREE_FIELDS))

Plain = Mapping[str, Any]
"""A JSON object."""


class Aspect(StrEnum):
    """What a fact is about. The values appear in errors, and are part of the fingerprints."""

    VM = "VM"
    IMAGE = "image"
    DEFINITION = "definition"
    PORTS = "ports"
    NETWORK = "network"
    MOUNT = "mount"
    NODES = "permitted nodes"
    FAILOVER = "failover"
    COPIES = "copy policy"
    SCALING = "replicas"
    ALIASES = "aliases"
    ROUTE = "route"
    NEW_VOLUME = "new volume"
    OWN_NETWORK = "own network"
    FORMER_NAME = "former name"
    ADOPTION = "adoption"
    LOSS = "deletion of data"
    REMOVAL = "removal"
    COMMANDS = "commands"
    EVENT = "event"
    PERMIT = "permit"


class Fact(NamedTuple):
    """One statement about a service or another object."""

    aspect: Aspect
    subject: str
    details: bytes
    """JSON with sorted keys."""

    @property
    def fingerprint(self) -> bytes:
        """The form in which a scope has it."""
        return sha256(msgspec.json.encode([self.aspect, self.subject]) + self.details)[:FINGERPRINT_SIZE_BYTES]


class _Member(msgspec.Struct, frozen=True):
    app: str
    service: str


class _Volume(msgspec.Struct, frozen=True):
    name: str
    path: str
    is_read_only: bool = False


class _Mount(msgspec.Struct, frozen=True):
    path: str
    volume: str = ""
    subpath: str = ""


class _Guest(msgspec.Struct, frozen=True):
    shared: tuple[_Mount, ...] = ()
    bound: tuple[_Mount, ...] = ()


class _Scaling(msgspec.Struct, frozen=True):
    service: str


class _Route(msgspec.Struct, frozen=True):
    key: str
    port: int = 0
    tls_port: int = 0
    has_proxy_protocol: bool = False
    is_private: bool | None = None


class SpecOutline(msgspec.Struct, frozen=True):
    """The fields of a spec that the rules look into. It ignores all others."""

    name: str
    app: _Member
    image: str
    image_name: str = ""
    scaling: _Scaling | None = None
    stands_in_for: str = ""
    publish: tuple[tuple[int, str, int], ...] = ()
    local_ports: tuple[tuple[int, str, int], ...] = ()
    networks: tuple[str, ...] = ("default",)
    volumes: tuple[_Volume, ...] = ()
    named_volumes: tuple[str, ...] = ()
    only_on: tuple[str, ...] = ()
    failover_s: int = FAILOVER_S_DEFAULT
    require: dict[str, str] = {}
    guest: _Guest | None = None
    process: dict[str, Any] | None = None
    copies: dict[str, Any] | None = None

    @property
    def target(self) -> str:
        """The name to which the service's routes and aliases lead."""
        return self.stands_in_for or (self.scaling.service if self.scaling else self.name)


class _ServiceOutline(msgspec.Struct, frozen=True):
    spec: SpecOutline
    base_image: str = ""
    aliases: dict[str, tuple[str, ...]] = {}
    routes: tuple[_Route, ...] = ()


class Service:
    """A service of a release, from untrusted JSON. Raises `msgspec.ValidationError`."""

    def __init__(self, plain: Plain) -> None:
        outline = msgspec.convert(plain, _ServiceOutline)
        self.plain, self.spec, self.aliases, self.routes = plain, outline.spec, outline.aliases, outline.routes
        self.name, self.base_image = self.spec.app.service, outline.base_image or self.spec.image
        self.fields: Plain = plain["spec"]
        """All fields of its spec."""

    @classmethod
    def of_vm(cls, spec: VmSpec) -> Service:
        """Return a VM of an app as a service without aliases and routes."""
        return cls({"spec": to_plain(spec)})

    def select(self, *names: str) -> list[Any]:
        """Return some fields of the spec, with None for each that is empty."""
        return [self.fields.get(name) or None for name in names]

    @property
    def process(self) -> Plain:
        """The overrides of the image's command. A request leaves out a `process` that has none."""
        return {name: value for name, value in (self.spec.process or {}).items() if value not in (None, "")}

    @property
    def identity(self) -> Fact:
        """What only a new VM can change."""
        return fact(Aspect.VM, self.name, self.spec.app.app, self.spec.target, self.select(*_CREATION_FIELDS))

    @property
    def mounts(self) -> set[tuple[str, str, str]]:
        """The volume, the path and the subpath of each mount. One that binds a part of another mount names no volume."""
        guest = self.spec.guest or _Guest()
        own = {(each.name, each.path, "") for each in self.spec.volumes}
        return own | {(each.volume, each.path, each.subpath) for each in (*guest.shared, *guest.bound)}

    @property
    def guest_ports(self) -> set[int]:
        """The ports that are published or routed."""
        routed = {port for route in self.routes for port in (route.port, route.tls_port)}
        return routed | {port for port, _, _ in (*self.spec.publish, *self.spec.local_ports)}

    def facts(self) -> set[Fact]:
        """Return what must be permitted for the service to run like this."""
        return {*self._software(), *self._access(), *self._policies()}

    def grants(self) -> set[Fact]:
        """Return its facts, and those of the steps that lead to it."""
        spec, found = self.spec, self.facts()
        found.update(fact(Aspect.NEW_VOLUME, name) for name in spec.named_volumes)
        if spec.publish:
            stand_in_ports = [(guest_port, transport, 0) for guest_port, transport, _ in spec.publish]
            found.add(fact(Aspect.PORTS, self.name, stand_in_ports, ()))
        if spec.copies:
            found.add(fact(Aspect.COPIES, self.name, spec.copies | {"count": 0}))
        return found

    def _software(self) -> Iterator[Fact]:
        definition = {name: value for name, value in self.fields.items() if value and name not in _NAMED_FIELDS}
        definition["process"] = self.process
        # The planner ties a new app VM to the node on which its ports are free.
        definition["require"] = {key: value for key, value in self.spec.require.items() if key != NODE_ID_LABEL}
        if self.spec.guest:
            definition["guest"] = {**self.fields["guest"], "shared": ()}
        yield self.identity
        yield fact(Aspect.IMAGE, self.name, self.select(*IMAGE_FIELDS))
        yield fact(Aspect.DEFINITION, self.name, definition)

    def _access(self) -> Iterator[Fact]:
        name, spec = self.name, self.spec
        if spec.publish or spec.local_ports:
            yield fact(Aspect.PORTS, name, spec.publish, spec.local_ports)
        yield from (fact(Aspect.NETWORK, name, network) for network in spec.networks)
        yield from (fact(Aspect.MOUNT, name, volume, volume.name in spec.named_volumes) for volume in spec.volumes)
        yield from (fact(Aspect.MOUNT, name, mount) for mount in (self.fields.get("guest") or {}).get("shared", ()))
        yield from (fact(Aspect.ALIASES, spec.target, network, names) for network, names in self.aliases.items())
        for route in self.routes:
            to = (spec.target, route.port, route.tls_port, route.has_proxy_protocol)
            # A route that does not say whether it is private stays as it is.
            choices = (route.is_private,) if route.is_private is not None else (False, True)
            yield from (route_fact(route.key, *to, is_private=is_private) for is_private in choices)

    def _policies(self) -> Iterator[Fact]:
        name, spec = self.name, self.spec
        yield fact(Aspect.NODES, name, sorted(spec.only_on))
        # Without named volumes, a failover loses nothing that a release would keep.
        if spec.failover_s and spec.named_volumes:
            yield fact(Aspect.FAILOVER, name, spec.failover_s, self.fields.get("when_cut_off") == "run")
        if spec.copies:
            yield fact(Aspect.COPIES, name, spec.copies)
        if spec.scaling:
            yield fact(Aspect.SCALING, name, self.fields["scaling"])


def fact(aspect: Aspect, subject: str = "", *details: object) -> Fact:
    """Build a fact."""
    return Fact(aspect, subject, msgspec.json.encode(details, order="sorted"))


def route_fact(key: str, *to: object, is_private: bool) -> Fact:
    """Build the fact of a hostname or port with its target, guest ports and use of the PROXY protocol."""
    return fact(Aspect.ROUTE, key, *to, *(["private"] if is_private else []))


def loss_facts(spec: VmSpec) -> set[Fact]:
    """Return a fact for each unnamed volume and each snapshot, which are deleted with their VM."""
    volumes = {
        fact(Aspect.LOSS, spec.name, "volume", each.name) for each in spec.volumes if each.name not in spec.named_volumes
    }
    return volumes | {fact(Aspect.LOSS, spec.name, "snapshot", each.name) for each in spec.snapshots}


def to_plain(value: msgspec.Struct) -> Plain:
    """Return a record as a release has it."""
    return msgspec.json.decode(msgspec.json.encode(value), type=dict[str, Any])


def pack_grants(facts: Iterable[Fact]) -> bytes:
    """Return the value of `Scope.grants`."""
    return b"".join(sorted({each.fingerprint for each in facts}))


def unpack_grants(grants: bytes) -> frozenset[bytes]:
    """Return the fingerprints in `Scope.grants`."""
    return frozenset(grants[at : at + FINGERPRINT_SIZE_BYTES] for at in range(0, len(grants), FINGERPRINT_SIZE_BYTES))
