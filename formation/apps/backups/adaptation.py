"""Adapts the services of a backup to this account and cluster. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.backups.catalog import Found
from formation.apps.planning.conflicts import shared_ports
from formation.apps.planning.observed import Observed
from formation.core.app import ServiceRelease
from formation.core.crypto import sealed_box
from formation.core.crypto.keys import KeyPair
from formation.core.errors import (
    ConflictError,
    DecodeError,
    UsageError,
)
from formation.core.ids import digest_of
from formation.core.model.secret import encode_secrets, parse_secrets
from formation.core.share import NODE_ID_LABEL


def restriction(service: ServiceRelease, services: Sequence[ServiceRelease], observed: Observed) -> tuple[str, ...]:
    """A present restriction wins over the backup's. Services that will share a VM may have had different ones since."""
    name = service.spec.runs_in or service.spec.name
    group = [each.spec for each in services if name in (each.spec.name, each.spec.runs_in)]
    present = [vm.spec.only_on for spec in group if (vm := observed.vms.get(spec.name)) and vm.spec.only_on]
    if not present:
        return service.spec.only_on
    if common := tuple(node_id for node_id in present[0] if all(node_id in each for each in present)):
        return common
    raise ConflictError(
        f"cannot restore {observed.name}: services that share {name} in this backup are now restricted to different nodes",
        hint="restore only the data with --volume NAME, or give them a common node",
    )


def fitted(
    service: ServiceRelease,
    wanted: tuple[str, ...],
    observed: Observed,
    here: str,
    questions: list[str],
    *,
    lost: Collection[str] = (),
) -> ServiceRelease:
    """Replace the constraints that named the machines of another cluster. `wanted` is the service's restriction.

    Args:
      lost: the members that are unreachable, so that their host folders cannot be used.
    """
    spec, labels = replace(service.spec, runs_in_id=UNSET), observed.node_labels
    if not (only_on := tuple(node_id for node_id in wanted if node_id in labels)) and wanted:
        only_on = (here,)
        questions.append(f"service {service.name} was restricted to other nodes, and would be restricted to this one")
    require = {key: value for key, value in spec.require.items() if any(each.get(key) == value for each in labels.values())}
    if NODE_ID_LABEL in spec.require.keys() - require.keys() or require.get(NODE_ID_LABEL) in lost:
        require[NODE_ID_LABEL] = here
        questions += [] if spec.is_app_vm else [f"service {service.name} would use the host folders of this node"]
    questions += [
        f"service {service.name} would no longer require the label {key}" for key in spec.require if key not in require
    ]
    # A second copy of an app must not take the first one's ports on the other nodes.
    if not observed.nodes_without_sizing and (shared := shared_ports(service, observed)):
        service = replace(service, node_ports=(*(service.node_ports or ()), *shared))
    return replace(service, spec=replace(spec, only_on=only_on, require=require))


def with_secrets(service: ServiceRelease, found: Found, key: KeyPair, owner: str, secrets: dict[str, bytes]) -> ServiceRelease:
    """Add a service's secrets to `secrets`. They name their account, which may be another one now."""
    if not service.spec.secrets:
        return service
    for box in found.backup.secrets.get(service.spec.secrets, ()):
        with suppress(DecodeError):
            data = encode_secrets(
                replace(parse_secrets(sealed_box.unseal(box, key), digest=service.spec.secrets), account=owner)
            )
            secrets[digest_of(data)] = data
            return replace(service, spec=replace(service.spec, secrets=digest_of(data)))
    raise UsageError(
        f"this key does not open the secrets of service {service.name}", hint="choose another backup with --at TIME"
    )
