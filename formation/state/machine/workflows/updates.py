"""What an update may do to the live app. Pure.

Its facts are not signed. They are those of the release that was last applied, so the permission follows the owner's releases.

1. It changes the app only while `is_changing`.
2. A release that it records differs from the last applied one only in the images of services that follow a tag.
3. A volume returns only to its data from the moment at which `is_changing` was set, or later.
"""

from __future__ import annotations

from formation.core.app import Outcome
from formation.core.codec import sha256
from formation.core.event import Event, PointNamed, ValueRemoved
from formation.core.event.apps import AppConcluded, AppReleased
from formation.core.event.volumes import RestoredVolume, VolumesRestored
from formation.core.model.activity import release_key
from formation.core.model.restriction import is_within
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.model.workload.workflow import Workflow
from formation.core.spec.facts import IMAGE_FIELDS, Aspect, Fact, Plain, Service, fact
from formation.state.machine.apps import StoredRelease
from formation.state.machine.workflows.changes import NO_STEP, describe_missing, needs_of
from formation.state.machine.workflows.inventory import Inventory, content_of

_NAME_DIGIT_COUNT = 6
_OTHER_RELEASE = "the release differs from the one that runs in more than the images of its tags"


def why_not_in_update(own: Inventory, workflow: Workflow, event: Event, object_id: str) -> str:
    """Return why an update may not write an event about its live app, or ""."""
    releases = own.releases(workflow.app)
    if isinstance(event, AppConcluded):
        is_own = event.name == workflow.app and any(each.is_unattended for each in releases[-1:])
        return "" if is_own and event.outcome is not Outcome.REMOVED else NO_STEP
    if workflow.is_overtaken or (applied := last_applied(releases)) is None:
        return "its owner has changed the app, or has taken it down"
    is_tidying = isinstance(event, ValueRemoved) and object_id == f"{own.owner}/{release_key(workflow.app)}"
    if not (workflow.is_changing or is_tidying or isinstance(event, PointNamed)):
        return "the update is not changing the app now"
    if not releases[-1].is_unattended and releases[-1].outcome is Outcome.APPLYING:
        return "its owner's newest release is unfinished"
    if isinstance(event, AppReleased):
        return _why_not_released(own, workflow, event, applied)
    if isinstance(event, VolumesRestored):
        refused = (each.name for each in event.volumes if not _may_return(own, workflow, each, applied))
        return next((f"volume {name} would not get its own data from this update" for name in refused), "")
    needs = needs_of(own, workflow.app, event, object_id)
    return describe_missing(needs and needs - _grants(own, workflow.app, applied))


def last_applied(releases: tuple[StoredRelease, ...]) -> StoredRelease | None:
    """Return the newest release that was applied, unless the app has been taken down since."""
    found = next((each for each in reversed(releases) if each.outcome in (Outcome.APPLIED, Outcome.REMOVED)), None)
    return found if found and found.outcome is Outcome.APPLIED else None


def follows_tag(own: Inventory, workflow: Workflow, service: Service) -> bool:
    """Whether an update may give a service another image. An app VM and a file server have Formation's own."""
    spec = service.spec
    is_auxiliary = service.fields.get("is_app_vm") or any(
        each.path.startswith(f"{EXPORTS_DIRECTORY}/") for each in spec.volumes
    )
    # See `unique_name` in `client.images.names`.
    build_suffix = sha256(f"{spec.app.app}\0{service.name}".encode()).hex()[:_NAME_DIGIT_COUNT]
    is_built = own.image_name(service.base_image).endswith(f"-{build_suffix}")
    return not (is_auxiliary or is_built or "@" in spec.image_name or service.name in workflow.scope.excluded)


def _grants(own: Inventory, app: str, applied: StoredRelease) -> set[Fact]:
    releases = [applied, *(each for each in own.releases(app)[-1:] if each.is_unattended)]
    services = [service for release in releases for service in content_of(release).services]
    services += map(Service.of_vm, own.members(app).values())
    grants = {fact(Aspect.OWN_NETWORK, name) for name in content_of(applied).networks}
    grants.update(fact(Aspect.FORMER_NAME, each.spec.target) for each in services if each.spec.scaling)
    return grants.union(*(each.grants() for each in services))


def _why_not_released(own: Inventory, workflow: Workflow, event: AppReleased, applied: StoredRelease) -> str:
    before, after = content_of(applied), content_of(event)
    if event.name != workflow.app or not after.services or not _has_same_belongings(own, event, applied):
        return _OTHER_RELEASE
    # An older client has described containers as VMs. Only their facts can be compared, with those of the VMs that run.
    if not applied.layout and sorted(each.name for each in after.services) != sorted(each.name for each in before.services):
        return _OTHER_RELEASE
    grants, earlier = _grants(own, workflow.app, applied), {each.identity: each for each in before.services}
    for service in after.services:
        is_followed = all(follows_tag(own, workflow, each) for each in (service, *before.services) if each.name == service.name)
        if missing := {each for each in service.facts() - grants if not (is_followed and each.aspect is Aspect.IMAGE)}:
            return describe_missing(missing)
        if _settings(service) != _settings(earlier.get(service.identity, service)):
            return _OTHER_RELEASE
    return ""


def _has_same_belongings(own: Inventory, event: AppReleased, applied: StoredRelease) -> bool:
    """A later `down` deletes the volumes and networks that a release calls its own."""
    before, newest, after = content_of(applied), content_of(own.releases(event.name)[-1]), content_of(event)
    return (
        set(event.volumes) <= set(own.apps.volume_names(own.owner, event.name))
        and set(after.networks) <= {*before.networks, *newest.networks}
        and _without(after.plain, "services", "networks") == _without(before.plain, "services", "networks")
    )


def _settings(service: Service) -> tuple[Plain, Plain]:
    """A longer retention that was set by hand becomes part of the next release."""
    return _without(service.plain, "spec", "base_image", "other_base_images"), _without(service.fields, *IMAGE_FIELDS, "copies")


def _without(plain: Plain, *names: str) -> Plain:
    return {name: value for name, value in plain.items() if value and name not in names}


def _may_return(own: Inventory, workflow: Workflow, restored: RestoredVolume, applied: StoredRelease) -> bool:
    volume, point = own.volume(restored.name), restored.point
    is_used = any(restored.name in each.spec.named_volumes for each in content_of(applied).services)
    if not is_used or volume is None or point is None or restored.source_name or restored.discards_point:
        return False
    if (backups := own.history(volume, point.set_id)) is None or (found := backups.point(point.number)) is None:
        return False
    # A VM whose disks are unchanged gets no new point.
    histories = filter(None, (own.history(volume, each.set_id) for each in own.backups.all()))
    is_stale = any(found.recorded_ms < other.recorded_ms < workflow.changing_ms for each in histories for other in each.points)
    is_trusted = restored.node_id in (volume.node_id, found.runner, workflow.runner, *workflow.nodes)
    return is_trusted and not is_stale and is_within(restored.only_on, volume.only_on)
