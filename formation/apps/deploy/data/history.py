"""Reads from an app's releases what its bind mounts have become, and where its services run. Pure."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.contents import copied_mounts, named_volumes_of, networks_of, services_of, specs_of
from formation.apps.planning.observed import Observed, service_of
from formation.compose import names
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.history import History
from formation.compose.mapping.grouping.container import with_former_rights
from formation.compose.network_table import NetworkTable
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease, bind_mounts_of, is_auxiliary, was_reverted
from formation.core.model.workload.vpn import VPN_SYSCTL
from formation.core.spec import VmSpec

_DIGESTED = re.compile(r".*-[a-z2-7]{6}")


def has_run(release: AppRelease) -> bool:
    """Whether services may have been left running as a release defines them."""
    return not was_reverted(release)


def runs_on_host(app: AppRecord | None) -> bool:
    """Whether an app's newest release asks for the host's kernel, unless that was reverted."""
    releases = list(filter(has_run, app.releases if app else ()))
    return any(each.spec.is_app_vm and each.spec.on_host for release in releases[-1:] for each in release.services)


def history_of(observed: Observed) -> History:
    """Return the decisions that still hold. A reverted release yields to every other."""
    volumes = frozenset(observed.own_volumes)
    services = services_of(sorted(observed.releases, key=has_run))
    recorded = [each for each in bind_mounts_of(services) if not each.volume or each.volume in volumes]
    newest = {service.name: service for service in services}
    return dataclasses.replace(
        _layout_of(observed),
        bind_mounts=tuple(replace(each, digest="") for each in recorded),
        volumes=volumes,
        account_volumes=frozenset(observed.volumes),
        unrecorded_copies=frozenset(_unrecorded_copies(newest.values())),
        unmarked_services=frozenset(name for name, each in newest.items() if not _is_marked_as_vpn(each.spec)),
        older_nodes=observed.nodes_without_sizing,
        networks=_network_table(observed),
    )


def _is_marked_as_vpn(spec: VmSpec) -> bool:
    return spec.guest is not None and spec.guest.sysctls.get(VPN_SYSCTL) == "1"


def _unrecorded_copies(services: Iterable[ServiceRelease]) -> Iterator[tuple[str, str]]:
    """Yield the service and the path of each copied mount that was deployed without a record of bind mounts."""
    for service in services:
        if service.bind_mounts is UNSET:
            for mount in copied_mounts(service.spec):
                yield service.name, mount.path


def _network_table(observed: Observed) -> NetworkTable:
    """Return the account's networks, with those that the app has joined.

    `down` has deleted those of the app's own networks that were empty, so one of that name is another network.
    """
    if not observed.releases:
        return observed.network_table
    release = observed.applied or observed.releases[-1]
    joined = networks_of(specs_of(release.services) + [vm.spec for vm in observed.members()])
    in_use = networks_of(vm.spec for vm in observed.vms.values())
    joined -= set(release.networks).intersection(observed.network_table.docker_names) - in_use
    return dataclasses.replace(observed.network_table, joined=frozenset(joined), is_unrecorded=observed.project_names is None)


def _layout_of(observed: Observed) -> History:
    """Return which services are containers and which have VMs.

    The newest release counts even if it is unfinished, so that `up` completes an interrupted regrouping.
    """
    releases = list(filter(has_run, observed.releases))
    newest = releases[-1].services if releases else ()
    specs = {service_of(vm.spec): vm.spec for vm in observed.members()} | {each.name: each.spec for each in newest}
    specs = {name: spec for name, spec in specs.items() if not is_auxiliary(spec)}
    containers = frozenset(name for name, spec in specs.items() if spec.runs_in)
    # These join an existing app VM once their files allow it.
    held_apart = {each.name for each in newest if containers and (each.spec.scaling or each.required_vm == "own")}
    return History(
        containers=containers,
        own_vms=frozenset(specs.keys() - containers - held_apart),
        served=frozenset(name for name, spec in specs.items() if spec.guest and spec.guest.shared) - containers,
        former_vms=frozenset(name for name, spec in specs.items() if _was_vm(spec)),
        is_on_host=runs_on_host(observed.app),
        is_down=bool(releases) and observed.releases[-1].outcome is Outcome.REMOVED,
        nodes_without_app_vms=observed.nodes_without_app_vms or observed.nodes_without_sizing,
    )


def _was_vm(spec: VmSpec) -> bool:
    options = spec.guest.container if spec.guest else UNSET
    return options is UNSET or options == with_former_rights(options)


def as_deployed(
    app: AppDefinition,
    observed: Observed,
    *,
    unoffered: frozenset[Path] = frozenset(),
    common: frozenset[Path] = frozenset(),
    obstacles: Mapping[str, str] | None = None,
) -> AppDefinition:
    """Return the app as its earlier releases imply, and with what the caller has changed since loading it."""
    history = dataclasses.replace(history_of(observed), unoffered=unoffered, common=common, obstacles=obstacles or {})
    if app.wants_host is not None:
        history = dataclasses.replace(history, is_on_host=app.wants_host)
    if app.with_history is None or history == (first := History(is_on_host=app.is_on_host)):
        return app
    fresh, mapped = app.with_history(first), app.with_history(history)
    given = {each.name: each for each in app.services}
    loaded = {each.name: each for each in fresh.services}
    services = []
    for service in mapped.services:
        if service.name not in loaded:
            services.append(service)
        elif service.name in given:
            services.append(_with_changes(service, loaded[service.name], given[service.name]))
    left_out = [name for name in app.inactive_services if name not in fresh.inactive_services]
    services = [each for each in services if each.name not in left_out]
    known = {*loaded, *(each.name for each in services)}
    added_services = [each for name, each in given.items() if name not in known]
    added_volumes = [each for each in app.volumes if each not in (*fresh.volumes, *mapped.volumes)]
    added_networks = [each for each in app.networks if each not in (*fresh.networks, *mapped.networks)]
    return dataclasses.replace(
        app,
        services=(*services, *added_services),
        app_vm=mapped.app_vm,
        volumes=(*mapped.volumes, *added_volumes),
        networks=(*mapped.networks, *added_networks),
        external_networks=mapped.external_networks,
        docker_networks=mapped.docker_networks,
        inactive_services=(*mapped.inactive_services, *left_out),
        warnings=mapped.warnings,
    )


def _with_changes(service: ServiceDefinition, loaded: ServiceDefinition, given: ServiceDefinition) -> ServiceDefinition:
    names = (each.name for each in dataclasses.fields(service) if getattr(given, each.name) != getattr(loaded, each.name))
    fields = {key: value for key, value in service.fields.items() if key in given.fields or key not in loaded.fields}
    fields |= {key: value for key, value in given.fields.items() if value != loaded.fields.get(key, UNSET)}
    changed = dataclasses.replace(service, **{name: getattr(given, name) for name in names})
    return dataclasses.replace(changed, fields=fields)


def path_volumes(observed: Observed, *, named: Collection[str] = ()) -> dict[str, str]:
    """Return the app's volumes that hold the data of bind mounts, with their paths as far as they are known.

    Version 0.2.0 recorded no paths, and its names for these volumes resemble those of some others. In doubt, a volume counts.

    Args:
      named: volumes that are known to be named ones.
    """
    services = observed.released_services
    paths: dict[str, dict[str, None]] = {}
    for mount in bind_mounts_of(services):
        if mount.volume:
            paths.setdefault(mount.volume, {})[mount.source] = None
    others = {*named, *named_volumes_of(each.spec for each in services if each.bind_mounts is not UNSET)}
    for service in services:
        others.update(names.anonymous_volume_name(observed.name, service.name, each.path) for each in service.spec.volumes)
    prefix = names.slug(observed.name[:6])

    def may_be_path(name: str) -> bool:
        return names.is_data_volume(name) or (
            name not in others and name.startswith(prefix) and bool(_DIGESTED.fullmatch(name))
        )

    own = observed.app.volumes if observed.app else ()
    return {name: ", ".join(paths.get(name, ())) for name in own if name in paths or may_be_path(name)}
