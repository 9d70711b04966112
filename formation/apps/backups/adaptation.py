"""Adapts the services of a backup to this account and cluster. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.backups.catalog import Found
from formation.apps.planning.conflicts import shared_ports
from formation.apps.planning.observed import Observed
from formation.core.app import ServiceRelease
from formation.core.crypto import sealed_box
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DecodeError, UsageError
from formation.core.ids import digest_of
from formation.core.model.secret import encode_secrets, parse_secrets
from formation.core.share import NODE_ID_LABEL


@dataclass(frozen=True, slots=True, kw_only=True)
class Adapted:
    """Services that can run in this cluster."""

    services: tuple[ServiceRelease, ...]
    questions: tuple[str, ...]
    """How they differ from the backup's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Opened:
    """Services whose secrets belong to this account."""

    services: tuple[ServiceRelease, ...]
    secrets: Mapping[str, bytes] = field(repr=False)
    """The encoded secrets that the nodes need, by digest."""


def adapt_services(recorded: Sequence[ServiceRelease], observed: Observed, here: str, *, lost: Collection[str] = ()) -> Adapted:
    """Replace the constraints that named the machines of another cluster.

    Args:
      here: the id of the connected node.
      lost: the members that are unreachable, so that their host folders cannot be used.
    """
    services = []
    questions: list[str] = []
    for service in recorded:
        only_on, node_questions = _adapt_restriction(service, restriction(service, recorded, observed), observed, here)
        require, label_questions = _adapt_labels(service, observed, here, lost)
        spec = replace(service.spec, runs_in_id=UNSET, only_on=only_on, require=require)
        services.append(replace(_with_node_ports(service, observed), spec=spec))
        questions += node_questions + label_questions
    return Adapted(services=tuple(services), questions=tuple(questions))


def restriction(service: ServiceRelease, services: Sequence[ServiceRelease], observed: Observed) -> tuple[str, ...]:
    """Return the nodes to which a service is restricted. A present restriction wins over the recorded one.

    Raises:
      ConflictError: services that will share a VM have had different restrictions since.
    """
    name = service.spec.runs_in or service.spec.name
    group = [each.spec for each in services if name in (each.spec.name, each.spec.runs_in)]
    vms = [observed.vms[spec.name] for spec in group if spec.name in observed.vms]
    present = [vm.spec.only_on for vm in vms if vm.spec.only_on]
    if not present:
        return service.spec.only_on
    common = set(present[0]).intersection(*present)
    if not common:
        raise ConflictError(
            f"cannot restore {observed.name}: services that share {name} in this backup are now restricted to different nodes",
            hint="restore only the data with --volume NAME, or give them a common node",
        )
    return tuple(node_id for node_id in present[0] if node_id in common)


def _adapt_restriction(
    service: ServiceRelease, wanted: tuple[str, ...], observed: Observed, here: str
) -> tuple[tuple[str, ...], list[str]]:
    """Return a restriction that names only members of this cluster, and the questions about it."""
    members = tuple(node_id for node_id in wanted if node_id in observed.node_labels)
    if wanted and not members:
        return (here,), [f"service {service.name} was restricted to other nodes, and would be restricted to this one"]
    return members, []


def _adapt_labels(
    service: ServiceRelease, observed: Observed, here: str, lost: Collection[str]
) -> tuple[dict[str, str], list[str]]:
    """Return the required labels that a node of this cluster has, and the questions about the others."""
    recorded = service.spec.require
    require = {key: value for key, value in recorded.items() if _any_node_has(observed, key, value)}
    questions = []
    is_node_unknown = NODE_ID_LABEL in recorded and NODE_ID_LABEL not in require
    if is_node_unknown or require.get(NODE_ID_LABEL) in lost:
        require[NODE_ID_LABEL] = here
        if not service.spec.is_app_vm:
            questions.append(f"service {service.name} would use the host folders of this node")
    dropped = [key for key in recorded if key not in require]
    questions += [f"service {service.name} would no longer require the label {key}" for key in dropped]
    return require, questions


def _any_node_has(observed: Observed, key: str, value: str) -> bool:
    return any(labels.get(key) == value for labels in observed.node_labels.values())


def _with_node_ports(service: ServiceRelease, observed: Observed) -> ServiceRelease:
    """Keep a second copy of an app from taking the first one's ports on the other nodes."""
    if observed.nodes_without_sizing:
        return service
    if shared := shared_ports(service, observed):
        return replace(service, node_ports=(*(service.node_ports or ()), *shared))
    return service


def open_secrets(services: Sequence[ServiceRelease], found: Found, key: KeyPair, owner: str) -> Opened:
    """Decrypt the secrets of a backup at a target for `owner`. They name their account, which may be another one now."""
    if found.source is None:
        return Opened(services=tuple(services), secrets={})
    opened = []
    secrets: dict[str, bytes] = {}
    for service in services:
        if service.spec.secrets:
            data = _secrets_of(service, found, key, owner)
            digest = digest_of(data)
            secrets[digest] = data
            opened.append(replace(service, spec=replace(service.spec, secrets=digest)))
        else:
            opened.append(service)
    return Opened(services=tuple(opened), secrets=secrets)


def _secrets_of(service: ServiceRelease, found: Found, key: KeyPair, owner: str) -> bytes:
    for box in found.backup.secrets.get(service.spec.secrets, ()):
        with suppress(DecodeError):
            secrets = parse_secrets(sealed_box.unseal(box, key), digest=service.spec.secrets)
            return encode_secrets(replace(secrets, account=owner))
    raise UsageError(
        f"this key does not open the secrets of service {service.name}", hint="choose another backup with --at TIME"
    )
