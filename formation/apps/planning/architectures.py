"""What decides a service's architecture, and what a plan says about it. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from formation.apps.planning.contents import may_run_on
from formation.apps.planning.observed import Observed, service_of
from formation.client.images.platforms import Needs, platforms_text
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.names import anonymous_volume_name
from formation.core.app import ServiceRelease, volume_paths
from formation.core.share import ShareSpec
from formation.core.spec import VmSpec
from formation.core.spec.architectures import images_of, offered_architecture, running_architecture
from formation.core.spec.kept_data import keeps_data


def needs_of_service(service: ServiceDefinition, only_on: Sequence[str], observed: Observed) -> Needs:
    """Return what a service needs, given its VMs and the volumes that exist."""
    fields, platforms = service.fields, service.platforms
    vm = next(iter(observed.regular_members(service.name)), None)
    current = running_architecture(vm.spec) if vm else ""
    names = (*fields.get("named_volumes", ()), *_image_volumes(service.name, observed))
    volumes = [observed.volumes[name] for name in names if name in observed.volumes]
    data = current if vm and _has_own_data(vm.spec) else ""
    return Needs(
        allowed=platforms.allowed,
        origin=platforms.origin,
        default=platforms.default,
        data=next((volume.architecture for volume in volumes if volume.architecture), data),
        current=current,
        node_id=vm.node_id if vm else "",
        only_on=only_on,
        require=fields.get("require", {}),
        shares=fields.get("shares", ()),
        gpus=fields.get("gpus") or {},
        homes={volume.node_id for volume in volumes if volume.node_id and not volume.architecture},
    )


def needs_of_app_vm(app: AppDefinition, only_on: Sequence[str], observed: Observed) -> Needs:
    """Return what an app VM needs. The services that must run in it decide, or else all that agree."""
    assert app.app_vm is not None
    own = needs_of_service(app.app_vm, only_on, observed)
    containers = [each for each in app.services if each.container]
    bound = [each for each in containers if each.grouping.reason]
    inner = [needs_of_service(each, only_on, observed) for each in bound or containers]
    if not inner:
        return own
    stated = [each for each in inner if each.allowed]
    first = stated[0] if stated and (bound or len(stated) == len(inner)) else own
    has_others = any(vm.spec.runs_in and service_of(vm.spec) in app.inactive_services for vm in observed.members())
    is_fixed = observed.app_vm is not None and (has_others or bool(observed.app_vm.spec.volumes))
    data = own.current if is_fixed else next((each.data for each in (own, *inner) if each.data), "")
    require = dict(own.require)
    homes = set(own.homes)
    shares: list[ShareSpec] = []
    for needs in inner:
        require.update(needs.require)
        homes.update(needs.homes)
        shares += needs.shares
    return replace(
        own,
        allowed=() if data else first.allowed,
        origin=first.origin,
        default=inner[0].default,
        data=data,
        require=require,
        shares=shares,
        homes=homes,
    )


def offers(observed: Observed, spec: VmSpec | None = None) -> dict[str, list[str]]:
    """Return the names of the nodes that run VMs by their architecture, or only of those that a spec's constraints permit."""
    found: dict[str, list[str]] = {}
    for node_id, labels in observed.node_labels.items():
        is_permitted = spec is None or may_run_on(spec, node_id, labels)
        if not (is_permitted and labels.get("hypervisor")):
            continue
        if architecture := offered_architecture(labels):
            found.setdefault(architecture, []).append(labels["node"])
    return found


def standby_notes(service: ServiceRelease, observed: Observed, widening: str) -> Iterator[str]:
    """Say so if its architecture leaves a service only one node. `widening` is how one without data gets further images."""
    spec = service.spec
    nodes = offers(observed, spec)
    own: list[str] = []
    for architecture in images_of(spec):
        own += nodes.get(architecture, ())
    if len(own) == 1 and len(nodes) > 1 and not spec.runs_in:
        platform = platforms_text(list(images_of(spec)))
        if keeps_data(spec):
            cause = f"its data stays on {platform}"
            fix = ""
        else:
            cause = f"its image is for {platform}"
            fix = f"; {widening}" if widening else ""
        yield f"{service.name} has no standby: {cause}, which only {own[0]} runs{fix}"


def _has_own_data(spec: VmSpec) -> bool:
    return bool(spec.snapshots or spec.source or spec.from_point) or len(spec.volumes) > len(spec.named_volumes)


def _image_volumes(service: str, observed: Observed) -> Iterator[str]:
    """Yield the volumes that the service last got because its image declares them."""
    specs = [each.spec for each in observed.released_services if each.name == service]
    if not specs:
        return
    for name, path in volume_paths(specs[-1]).items():
        if name == anonymous_volume_name(observed.name, service, path):
            yield name
