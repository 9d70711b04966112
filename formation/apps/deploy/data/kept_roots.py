"""Finds the services whose update keeps the root disk, because their files may be unchanged. It does no I/O.

Versions up to 0.3.0 accepted some keys without giving them an effect. A release does not record its files, so adding such a key
looks the same as upgrading Formation. Any further key that gains an effect on a definition belongs here.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.deploy.sources import Source
from formation.apps.planning.changes import needs_restart
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.core.app import ServiceRelease
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.access import HOST_GATEWAY
from formation.core.spec import VmSpec, with_definition
from formation.core.spec.architectures import image_fields, images_of


def kept_roots(target: Target, sources: Mapping[str, Source], observed: Observed) -> frozenset[str]:
    """Return the services that restart only for keys that once had no effect. Those versions had no containers."""
    kept = set()
    for service in target.services:
        source = sources.get(service.name)
        if source is None or service.spec.runs_in or service.name in target.recreated:
            continue
        specs = [vm.spec for vm in observed.regular_members(service.name)]
        upgraded = [_with_new_effects(spec, service, source, observed) for spec in specs if needs_restart(spec, service.spec)]
        if upgraded and not any(needs_restart(spec, service.spec) for spec in upgraded):
            kept.add(service.name)
    return frozenset(kept)


def kept_roots_of_rollback(target: Target, observed: Observed) -> frozenset[str]:
    """Return the services that go back to a definition under which their present root disk was already in use."""
    kept = set()
    for service in target.services:
        specs = [vm.spec for vm in observed.regular_members(service.name) if needs_restart(vm.spec, service.spec)]
        if specs and not service.spec.runs_in and all(_had_root(spec, service, observed) for spec in specs):
            kept.add(service.name)
    return frozenset(kept)


def _had_root(has: VmSpec, wanted: ServiceRelease, observed: Observed) -> bool:
    """A new size also restarts a VM on its root, so the update before it must not have changed the image."""
    if has.previous is None or has.root_revision >= has.boot_revision:
        return False
    deployed = (each for each in observed.released_services if images_of(each.spec) == images_of(has))
    is_previous = not needs_restart(with_definition(has, has.previous), wanted.spec)
    return is_previous and any(each.bases == wanted.bases for each in deployed)


def _with_new_effects(has: VmSpec, wanted: ServiceRelease, source: Source, observed: Observed) -> VmSpec:
    if has.secrets == source.secrets_digest_without_labels:
        has = replace(has, secrets=wanted.spec.secrets)
    if _former_options(has) == _former_options(wanted.spec):
        has = replace(has, guest=wanted.spec.guest)
    deployed = (each for each in observed.released_services if images_of(each.spec) == images_of(has))
    if any((each.bases, each.copied) == (wanted.bases, source.copies.layer_digest_without_modules) for each in deployed):
        has = replace(has, **image_fields(images_of(wanted.spec)))
    return has


def _former_options(spec: VmSpec) -> GuestOptions:
    guest = spec.guest or GuestOptions()
    hosts = tuple((name, address) for name, address in guest.extra_hosts if address != str(HOST_GATEWAY))
    return replace(guest, extra_hosts=hosts, is_offline=UNSET)
