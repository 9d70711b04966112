"""Works out what an owner must permit for a change of an app. Pure; `state.machine.workflows` enforces it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from formation.apps.planning.conflicts import own_targets
from formation.apps.planning.contents import route_keys_of
from formation.apps.planning.observed import Observed, target_of
from formation.apps.planning.planner import missing_networks, own_networks, plan_release
from formation.apps.planning.steps import AdoptVolumes, DeleteVm, Target
from formation.core.app import AppRelease, Outcome
from formation.core.event import Event
from formation.core.event.volumes import VolumesRestored
from formation.core.event.workflows import event_fact
from formation.core.model.workload.workflow import NeededPoint, NeededSecrets, Scope
from formation.core.spec.facts import Aspect, Fact, Service, fact, loss_facts, pack_grants, to_plain


def change_scope(
    observed: Observed,
    target: Target | None,
    *,
    events: Sequence[Event] = (),
    deleted_volumes: Collection[str] = (),
    permits: Collection[tuple[str, str]] = (),
) -> Scope:
    """Return the scope in which a runner can bring an app to a target, or go back. The plan's losses count as confirmed.

    Args:
      target: None takes the app down.
      events: events on the account's own record, which are permitted exactly as they are.
      deleted_volumes: their names.
      permits: the verb and the object id of each further permit.
    """
    restores = [event for event in events if isinstance(event, VolumesRestored)]
    facts = {*_leftovers(observed), *map(event_fact, events)}
    facts.update(fact(Aspect.LOSS, name) for name in deleted_volumes)
    facts.update(fact(Aspect.PERMIT, verb, object_id) for verb, object_id in permits)
    if target is None or restores:
        facts.add(fact(Aspect.REMOVAL))
    if target is None:
        return Scope(grants=pack_grants(facts.union(*(loss_facts(vm.spec) for vm in observed.members()))))
    facts.update(_towards(target, observed), _way_back(observed))
    # The app's record protects what its releases use.
    kept: set[str] = set()
    for service in observed.released_services:
        kept.update(service.digests, [service.spec.secrets])
    images: set[str] = set()
    for service in target.services:
        images.update(service.digests)
    specs = [each.spec for each in target.services if each.spec.secrets and each.spec.secrets not in kept]
    return Scope(
        grants=pack_grants(facts),
        images=tuple(sorted(images - kept)),
        secrets=tuple(dict.fromkeys(NeededSecrets(spec.secrets, spec.only_on) for spec in specs)),
        points=tuple(dict.fromkeys(_needed_points(restores))),
    )


def _needed_points(restores: Sequence[VolumesRestored]) -> Iterator[NeededPoint]:
    """Yield the points that must not be pruned before these events have restored them."""
    for event in restores:
        for volume in event.volumes:
            # A point that exists only for a clone is its VM's head, which is not pruned, and it must go once it has been used.
            if volume.point and not volume.discards_point:
                yield NeededPoint(volume.point, volume.node_id)


def _leftovers(observed: Observed) -> Iterator[Fact]:
    """Yield what lets a runner remove the routes, the networks and the replicas' aliases of earlier releases."""
    keys = route_keys_of(observed.released_services)
    targets = own_targets(observed)
    for key, route in observed.routes.items():
        if key in keys and route.to is not None and route.to.target in targets:
            yield fact(Aspect.FORMER_NAME, key)
    for aliases in observed.networks.values():
        yield from (fact(Aspect.FORMER_NAME, name) for name in aliases if name in targets)
    yield from (fact(Aspect.OWN_NETWORK, name) for name in own_networks(observed))
    # A command that this one supersedes may still be adding these.
    for release in observed.releases[-1:]:
        if release.outcome is Outcome.APPLYING:
            yield from _names_of(release)
            yield from (fact(Aspect.OWN_NETWORK, name) for name in release.networks)


def _names_of(release: AppRelease | Target) -> Iterator[Fact]:
    for service in release.services:
        yield from (fact(Aspect.FORMER_NAME, route.key) for route in service.routes)
        if service.spec.scaling:
            yield fact(Aspect.FORMER_NAME, target_of(service.spec))


def _towards(target: Target, observed: Observed) -> Iterator[Fact]:
    for service in target.services:
        yield from Service(to_plain(service)).grants()
    yield from _names_of(target)
    yield from (fact(Aspect.NEW_VOLUME, name) for name in target.volumes)
    yield from (fact(Aspect.OWN_NETWORK, name) for name in missing_networks(target, observed))
    if target.sends or target.fetches:
        yield fact(Aspect.COMMANDS)
    for step in plan_release(target, observed).steps:
        if isinstance(step, AdoptVolumes):
            yield fact(Aspect.ADOPTION, step.vm_id)
        elif isinstance(step, DeleteVm) and step.name in observed.vms:
            yield from loss_facts(observed.vms[step.name].spec)


def _way_back(observed: Observed) -> Iterator[Fact]:
    """Yield the facts of what runs now, with any changes by hand, and of the release to which a failed one returns."""
    for vm in observed.members():
        yield from Service.of_vm(vm.spec).grants()
    newest = next((each for each in reversed(observed.releases) if each.outcome is not Outcome.REVERTED), None)
    release = observed.applied or newest
    if release is None or release.outcome is Outcome.REMOVED:
        return
    for service in release.services:
        yield from Service(to_plain(service)).grants()
    yield from (fact(Aspect.OWN_NETWORK, name) for name in release.networks if name not in observed.networks)
