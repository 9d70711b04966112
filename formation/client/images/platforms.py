"""Chooses the architectures for a VM or an image. Pure. Architectures are names here, such as `arm64`.

Existing data decides first, then the platform that the user names, and then the nodes that the VM may run on. Among those, a
live node counts most, then the VM's present architecture, and then the connected node. The client's own machine never counts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from formation.api.images import FoundImage, ImageVariant
from formation.api.node import ShownNode
from formation.api.records import ImageRecordJson
from formation.client.vm_request import nodes_older_than
from formation.core.errors import ConflictError, UsageError
from formation.core.linux.architecture import AMD64, ARCHITECTURES
from formation.core.model.images.platform import parse_platform
from formation.core.model.restriction import permits
from formation.core.share import NODE_ID_LABEL, ShareSpec, is_folder, lacking_share
from formation.core.spec import Cordon
from formation.core.spec.architectures import offered_architecture
from formation.core.units import format_names
from formation.releases import Capability

_NAMED_COUNT_MAX = 4

Variants = Mapping[str, ImageVariant]


@dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """What is known about a VM before its image is."""

    allowed: tuple[str, ...] = ()
    """The architectures that the user has named; empty: any."""
    origin: str = "--platform"
    """Where the user has named them."""
    default: str = ""
    """The architecture to take if there is a choice."""
    data: str = ""
    """The architecture of its existing data."""
    current: str = ""
    """The architecture that it has now."""
    node_id: str = ""
    """The node that it is on. It may keep its architecture there, even if the node now offers another."""
    only_on: Sequence[str] = ()
    require: Mapping[str, str] = field(default_factory=dict)
    shares: Sequence[ShareSpec] = ()
    gpus: Mapping[str, int] = field(default_factory=dict)
    homes: Collection[str] = ()
    """The ids of the nodes that have its volumes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """The architectures that suit a VM, the best one first."""

    architectures: tuple[str, ...]
    needs: Needs
    nodes: Mapping[str, Sequence[str]]
    """The names of the nodes that it may run on, by their architecture."""
    live: frozenset[str]
    """The architectures that one of those can run now."""

    @property
    def offered(self) -> tuple[str, ...]:
        """Those of `architectures` that one of its nodes runs."""
        return tuple(name for name in self.architectures if name in self.nodes)

    def check(self, what: str) -> None:
        """Raise ConflictError if the VM has nodes, but none that runs an architecture which it may have."""
        needs = self.needs
        if needs.data and needs.allowed and needs.data not in needs.allowed:
            raise ConflictError(
                f"{what} has data from linux/{needs.data}, but {needs.origin} asks for {platforms_text(needs.allowed)}",
                hint=f"keep linux/{needs.data}, or move the data to a new volume with a dump, or with formation volume export "
                "and import",
            )
        if self.nodes and not self.offered and self.live.isdisjoint(self.architectures):
            cause = "has data from" if needs.data else "must be"
            origin = "" if needs.data else f" because of {needs.origin}"
            raise ConflictError(
                f"{what} {cause} {platforms_text(self.architectures)}{origin}, but {nodes_text(self.nodes)}",
                hint=("" if needs.data else f"change or remove {needs.origin}, or ") + node_hint(self.architectures[0]),
            )

    def lacking(self, what: str, platforms: Sequence[str]) -> UsageError:
        """Return the error for an image that has only these platforms, none of which suits."""
        needs, wanted = self.needs, self.architectures[0]
        if needs.data:
            cause = f"the data is from linux/{needs.data}"
        elif needs.allowed:
            cause = f"{needs.origin} asks for {platforms_text(self.architectures)}"
        else:
            cause = nodes_text(self.nodes) if self.nodes else f"guests are {platforms_text(self.architectures)}"
        hint = f"use an image for linux/{wanted}, or build one with --platform linux/{wanted}"
        if not needs.data and (other := next(filter(None, map(architecture_named, platforms)), "")):
            hint += f"; or change {needs.origin}" if needs.allowed else f"; or {node_hint(other)}"
        return UsageError(f"{what} is for {', '.join(platforms) or 'no named platform'}, but {cause}", hint=hint)

    def among(self, what: str, variants: Variants) -> tuple[str, ...]:
        """Return the architectures on which to run an image that has these `variants`, the best one first.

        Raises:
          UsageError, ConflictError: none suits, or only an outdated one whose platform the user has not named.
        """
        if not (suiting := [name for name in self.architectures if name in variants]):
            raise self.lacking(what, [f"linux/{name}" for name in variants])
        if current := tuple(name for name in suiting if not variants[name]["is_outdated"]):
            return current
        if len(self.needs.allowed) == 1:
            return (suiting[0],)
        raise ConflictError(
            outdated_text(what, suiting[0], variants),
            hint=f"build or import it again with --platform linux/{suiting[0]}, or name that platform to use the older one",
        )


def choose(nodes: Sequence[ShownNode], here: str, needs: Needs) -> Choice:
    """Return the architectures that suit. `nodes` are the API's records, and `here` is the id of the connected one."""
    hosts = [node for node in nodes if node["hypervisor"] and offer_of(node)]
    if nodes_older_than(Capability.ARCHITECTURES.since, nodes):
        hosts = [node for node in hosts if offer_of(node) == AMD64.name] or hosts
    permitted = [node for node in hosts if _is_permitted(node, needs)]
    # If no node meets the constraints, it is for placement to say so.
    ranked = permitted or hosts or nodes
    live = {offer_of(node) for node in permitted if node["live"] and node.get("cordon", Cordon.OPEN) == Cordon.OPEN}
    live |= {
        needs.current for node in nodes if node["node_id"] == needs.node_id and node["live"] and _is_permitted(node, needs)
    }

    def rank(name: str) -> tuple[bool, bool, bool, bool, int]:
        ids = [node["node_id"] for node in ranked if offer_of(node) == name]
        return name in live, name == needs.current, name == needs.default and bool(ids), here in ids, len(ids)

    names = sorted((each.name for each in ARCHITECTURES), key=rank, reverse=True)
    offers = {name: found for name in names if (found := sorted(node["name"] for node in permitted if offer_of(node) == name))}
    names = [needs.data] if needs.data else [name for name in names if not needs.allowed or name in needs.allowed]
    usable = [name for name in names if name in offers or name in live]
    return Choice(architectures=tuple((usable if offers else ()) or names), needs=needs, nodes=offers, live=frozenset(live))


def is_mixed(nodes: Sequence[ShownNode]) -> bool:
    """Whether the nodes that run VMs have several architectures."""
    return len({offer_of(node) for node in nodes if node["hypervisor"]} - {""}) > 1


def offer_of(node: ShownNode) -> str:
    """Return the architecture of the new VMs that a node runs."""
    return offered_architecture(node.get("labels", {}))


def labels_of(node: ShownNode) -> dict[str, str]:
    """Return the labels of a node that a VM can require."""
    return {**node.get("labels", {}), NODE_ID_LABEL: node["node_id"], "node": node["name"], "hypervisor": node["hypervisor"]}


def architecture_in(record: ImageRecordJson) -> str:
    """Return the architecture in the API's record of an image."""
    return record.get("architecture") or AMD64.name


def variants_in(image: FoundImage) -> Variants:
    """Return what a reference means on each architecture. The result of a build, or an older node, has no such list."""
    own: ImageVariant = {"digest": image["digest"], "source": image.get("source", ""), "is_outdated": False}
    return image.get("variants") or {architecture_in(image): own}


def named_platforms(text: str | None) -> tuple[str, ...]:
    """Return the architectures in a comma-separated list of platforms; none if any will do. Raises UsageError."""
    found = [parse_platform(each.strip()) for each in text.split(",")] if text else []
    return () if None in found else tuple(dict.fromkeys(map(str, found)))


def named_platform(text: str | None) -> tuple[str, ...]:
    """Like `named_platforms`, where only one makes sense."""
    if len(found := named_platforms(text)) > 1:
        raise UsageError("only a build or an import takes several platforms", hint=f"choose {platforms_text(found)}")
    return found


def architecture_named(platform: str) -> str:
    """Return the architecture of a platform; empty if it names none that is supported."""
    with suppress(UsageError):
        return str(parse_platform(platform) or "")
    return ""


def platforms_text(architectures: Sequence[str]) -> str:
    """Name the platforms of which one is needed."""
    return " or ".join(f"linux/{name}" for name in architectures)


def nodes_text(nodes: Mapping[str, Sequence[str]]) -> str:
    """Say what some nodes run, given their names by architecture."""
    return " and ".join(
        f"{format_names(names, count_max=_NAMED_COUNT_MAX)} {'runs' if len(names) == 1 else 'run'} linux/{name}"
        for name, names in nodes.items()
    )


def outdated_text(what: str, architecture: str, variants: Variants) -> str:
    """Say that an image is behind that of another architecture."""
    newer = platforms_text([name for name, each in variants.items() if not each["is_outdated"]])
    return f"{what} for linux/{architecture} is outdated: the one for {newer} is newer, and not known to have the same source"


def node_hint(architecture: str) -> str:
    """Say how a cluster gets a node for an architecture."""
    return f'add a node that runs {architecture}, or let one emulate it, slowly, with node.architecture = "{architecture}"'


def _is_permitted(node: ShownNode, needs: Needs) -> bool:
    labels, gpus = labels_of(node), node["capacity"].get("gpus", {})
    return (
        permits(needs.only_on, node["node_id"])
        and needs.require.items() <= labels.items()
        # A VM with a host folder requires its node, which may be yet to offer it.
        and not lacking_share((share for share in needs.shares if not is_folder(share)), labels)
        and all(gpus.get(model, 0) >= count for model, count in needs.gpus.items())
        and set(needs.homes) <= {node["node_id"]}
    )
