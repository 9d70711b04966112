"""Decides in which order the services of a release are deployed. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from formation.apps.planning.changes import fixed_ports, fixed_ports_of
from formation.apps.planning.contents import dependency_names
from formation.apps.planning.grouping import namespace_owners
from formation.apps.planning.observed import Observed, target_of
from formation.compose.graph import reachable
from formation.core.app import ServiceRelease

_Predecessors = dict[str, set[str]]
"""For each service, the services that go before it."""


def deployment_order(
    services: Sequence[ServiceRelease], observed: Observed, *, is_revert: bool
) -> Iterator[tuple[ServiceRelease, frozenset[str]]]:
    """Yield each service with those that go before it: its dependencies, and if possible the holders of its ports."""
    after = _dependencies(services)
    if is_revert:
        after = _reversed(after, still_first=_needed_for_boot(services, observed))
    _add_port_holders(after, services, observed)

    waiting = list(services)
    done: set[str] = set()
    while waiting:
        # The Compose loader rejects cycles. In a release from elsewhere, the list's order decides.
        service = next((each for each in waiting if after[each.name] <= done), waiting[0])
        yield service, frozenset(after[service.name] & done)
        waiting.remove(service)
        done.add(service.name)


def _dependencies(services: Sequence[ServiceRelease]) -> _Predecessors:
    by_target = {target_of(service.spec): service.name for service in services}
    after = {}
    for service in services:
        after[service.name] = {by_target[name] for name in dependency_names(service.spec) if name in by_target}
    return after


def _needed_for_boot(services: Sequence[ServiceRelease], observed: Observed) -> set[str]:
    """Return the services that go first even in a revert: those that are down, and those that others run in."""
    owners: set[str] = set()
    for service in services:
        owners |= namespace_owners(service.spec)
        if service.spec.runs_in:
            owners.add(service.spec.runs_in)
    down = {service.name for service in services if not _is_up(service.name, observed)}
    return down | {service.name for service in services if service.spec.name in owners}


def _is_up(service: str, observed: Observed) -> bool:
    return any(vm.is_finished or vm.is_up for vm in observed.regular_members(service))


def _reversed(dependencies: _Predecessors, *, still_first: set[str]) -> _Predecessors:
    """Put each service before its dependencies, except for those in `still_first`, and unless that makes a cycle."""
    after = {name: needed & still_first for name, needed in dependencies.items()}
    for user, needed in dependencies.items():
        for name in needed:
            if name not in still_first and name not in reachable([user], after):
                after[name].add(user)
    return after


def _add_port_holders(after: _Predecessors, services: Sequence[ServiceRelease], observed: Observed) -> None:
    """Put each service after those that give up a port which it needs, unless that makes a cycle."""
    for service in services:
        for other in services:
            given_up = fixed_ports_of(vm.spec for vm in observed.members(other.name)) - fixed_ports(other.spec)
            if given_up & fixed_ports(service.spec) and service.name not in reachable([other.name], after):
                after[service.name].add(other.name)
