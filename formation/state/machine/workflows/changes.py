"""The scope of a change: an event is inside it if the owner has signed each fact that it needs. Pure."""

from __future__ import annotations

import re
from collections.abc import Set

from formation.core.app import Outcome
from formation.core.event import (
    ClaimMade,
    ClaimReleased,
    Event,
    PointNamed,
    RecordKind,
    ValuePut,
    ValueRemoved,
    VmDeleted,
    VmRequested,
)
from formation.core.event.apps import AppConcluded, AppProjectKept, AppReleased, AppRemoved
from formation.core.event.volumes import VolumeCreated, VolumeDeleted, VolumeKept, VolumesRestored
from formation.core.event.workflows import event_fact
from formation.core.model.activity import KEY_PREFIX, release_key, restore_key
from formation.core.model.ingress import publication_in
from formation.core.model.workload.workflow import Workflow
from formation.core.spec import VmSpec
from formation.core.spec.facts import Aspect, Fact, Service, fact, loss_facts, route_fact, unpack_grants
from formation.state.machine.workflows.inventory import Inventory, app_of, content_of
from formation.state.machine.workflows.steps import has_planned_name, is_retirement, spec_after

NO_STEP = "it is not a step of this workflow"
# For each service. A release needs one, and each interrupted release before it may have left another.
STAND_IN_COUNT_MAX = 8
_RELEASE_POINT = re.compile(r"(before|with)-release-[0-9]+")

Needs = Set[Fact] | None
"""The facts that must be permitted. None: nothing can permit the event."""
_NOTHING: Needs = frozenset()


def why_not_in_change(own: Inventory, workflow: Workflow, event: Event, object_id: str) -> str:
    """Return why an event is outside the scope of a change, or ""."""
    if workflow.is_applied and not object_id.startswith(f"{own.owner}/{KEY_PREFIX}"):
        return "its release is applied"
    needs, grants = needs_of(own, workflow.app, event, object_id), unpack_grants(workflow.scope.grants)
    return describe_missing(needs and {each for each in needs if each.fingerprint not in grants})


def describe_missing(missing: Needs) -> str:
    """Name one of the facts that are not permitted; empty if there is none."""
    if missing is None:
        return NO_STEP
    return f"it lacks the fact {min(missing).aspect.value!r} of {min(missing).subject[:80] or 'the app'}" if missing else ""


def needs_of(own: Inventory, app: str, event: Event, object_id: str) -> Needs:
    """Return what an event needs as a step of a release or a removal of an app."""
    match event:
        case AppReleased() | AppProjectKept() | AppRemoved() | VolumesRestored():
            return {event_fact(event)}
        case AppConcluded() if event.name == app:
            return {fact(Aspect.REMOVAL)} if event.outcome is Outcome.REMOVED else _NOTHING
        case VolumeCreated():
            return {fact(Aspect.NEW_VOLUME, event.name)}
        case VolumeDeleted():
            return {fact(Aspect.LOSS, own.volume_name(event.volume_id))}
        case VmRequested():
            return _of_new_vm(own, app, event.spec)
        case PointNamed():
            return _NOTHING if _is_release_point(own, app, event, object_id) else None
        case ValuePut() | ValueRemoved():
            return _of_value(own, app, object_id.partition("/")[2], event.value if isinstance(event, ValuePut) else None)
        case ClaimMade() | ClaimReleased() if object_id.startswith("ingress/"):
            return _of_route(object_id.removeprefix("ingress/"), event)
    return _of_vm(own, app, event, object_id) if event.record is RecordKind.VM else None


def _of_new_vm(own: Inventory, app: str, spec: VmSpec) -> Needs:
    if app_of(spec) != app or not has_planned_name(spec) or any(other.name == spec.name for _, other in own.vms()):
        return None
    stand_ins = [each for each in own.members(app).values() if each.stands_in_for and each.app == spec.app]
    return None if spec.stands_in_for and len(stand_ins) >= STAND_IN_COUNT_MAX else Service.of_vm(spec).facts()


def _of_vm(own: Inventory, app: str, event: Event, vm_id: str) -> Needs:
    before = own.vm(vm_id)
    if before is None or app_of(before) != app:
        return {fact(Aspect.ADOPTION, vm_id)} if is_retirement(event) or isinstance(event, VolumeKept) else None
    if isinstance(event, VmDeleted):
        return loss_facts(before)
    after = spec_after(event, before)
    return None if after is None else Service.of_vm(after).facts() - Service.of_vm(before).facts()


def _is_release_point(own: Inventory, app: str, event: PointNamed, set_id: str) -> bool:
    """A point that the owner has named keeps its name, and so never expires."""
    backups = own.backups.get(set_id)
    if backups is None:
        return False
    point = backups.point(event.number)
    if (name := event.name or (point.name if point else "")) and not _RELEASE_POINT.fullmatch(name):
        return False
    if app_of(own.vm(set_id)) == app:
        return True
    specs = [service.spec for release in own.releases(app) for service in content_of(release).services]
    volumes = filter(None, (own.volume(name) for spec in specs for name in spec.named_volumes))
    return any(spec.name == backups.name for spec in specs) or any(own.history(volume, set_id) for volume in volumes)


def _of_route(key: str, event: ClaimMade | ClaimReleased) -> Needs:
    if isinstance(event, ClaimReleased):
        return {fact(Aspect.FORMER_NAME, key)}
    to = publication_in(event.note)
    if to is None or event.ttl_ms:
        return None
    return {route_fact(key, to.target, to.port, to.tls_port, to.tells_client, is_private=to.is_private)}


def _of_value(own: Inventory, app: str, key: str, value: bytes | None) -> Needs:
    if key in (release_key(app), restore_key(app)):
        return _NOTHING
    match key.split("/"):
        case ["net", network] if value == b"":
            return {fact(Aspect.OWN_NETWORK, network)}
        case ["net", network, "alias", target] if value is not None:
            vm = own.vm(target)
            return {fact(Aspect.ALIASES, vm.name if vm else target, network, value.decode(errors="replace").split(" "))}
        case ["net", network, *rest] if value is None:
            return _of_network_removal(own, app, network, rest)
    return None


def _of_network_removal(own: Inventory, app: str, network: str, path: list[str]) -> Needs:
    """A network's rules, and the aliases of others, go only with the whole network. Removing a rule could open a port."""
    is_own = any(network in content_of(newest).networks for newest in own.releases(app)[-1:])
    is_unused = all(network not in spec.networks for _, spec in own.vms())
    match path:
        case ["alias", target] if app_of(own.vm(target)) == app:
            return _NOTHING
        case ["alias", target] if not (is_own and is_unused):
            return {fact(Aspect.FORMER_NAME, target)}
    return {fact(Aspect.OWN_NETWORK, network)} if is_unused else None
