"""Converts between a release with an app VM, and the one that a client before version 0.4.0 would make."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from formation.client.apps.copied import prepare_copied
from formation.client.apps.planning.grouping import named_disks, with_containers
from formation.client.apps.planning.observed import service_of
from formation.client.apps.planning.regrouping import SERVER_SIZE, Regrouping, with_policies
from formation.client.apps.planning.release import Resolved, release_service
from formation.compose.definition import Location
from formation.compose.mapping.file_server import server_service
from formation.core.app import ServiceRelease, is_file_server
from formation.core.spec import MEMORY_MIB_MIN, VmSpec
from formation.core.spec.architectures import architecture_of
from formation.core.spec.layout import Layout, options_of


def separated(app: str, services: Sequence[ServiceRelease]) -> list[ServiceRelease]:
    """Return the services with a VM each. Their images lack NFS, so those that share a volume can only be `gathered` again."""

    def new_server(architecture: str) -> ServiceRelease:
        image = {"digest": next(each.spec.image for each in services if each.spec.is_app_vm), "architecture": architecture}
        return release_service(server_service(app, Location(Path(), 0), SERVER_SIZE), Resolved(image=image))

    held = {(each.spec.name, name) for each in services for name in named_disks([each.spec])}
    app_vm_name = next((each.spec.name for each in services if each.spec.is_app_vm), "")
    mounts = ((each.spec, mount) for each in services if each.spec.guest for mount in each.spec.guest.shared)
    if any((app_vm_name if spec.runs_in else mount.server, mount.volume) not in held for spec, mount in mounts):
        return list(services)
    movable = [
        replace(each, required_vm=UNSET, may_start_first=each.may_start_first and not options_of(each.spec).network_of)
        for each in services
    ]
    return list(map(_as_if_with_nfs, Regrouping(movable).separate(new_server)))


def _as_if_with_nfs(service: ServiceRelease) -> ServiceRelease:
    """Otherwise an older client would add that layer, and take the result for a new version."""
    if service.copied or not (service.spec.guest and service.spec.guest.shared):
        return service
    return replace(service, base_image=service.spec.image, copied=prepare_copied((), needs_nfs=True).layer_digest)


def gathered(services: Sequence[ServiceRelease], layout: Layout) -> list[ServiceRelease]:
    """Return an older client's services as they run in a layout. Raises `UsageError`."""
    own = [_with_spec(each, layout.fitted(each.spec)) for each in services if not is_file_server(each.spec)]
    if not (containers := {each.name: each.spec for each in own if each.spec.runs_in}):
        return own
    specs = [each.spec for each in services if each.name in containers or is_file_server(each.spec)]
    sleeps_s = [spec.sleep_after_s for spec in specs if spec.job is None and not is_file_server(spec)]
    least = replace(layout.app_vm, vcpus=1, memory_mib=MEMORY_MIB_MIN, only_on=())
    least = replace(with_policies(least, specs), sleep_after_s=max(sleeps_s, default=0) if all(sleeps_s) else 0)
    app_vm = with_containers(least, list(containers.values()), named_disks(specs))
    own = [replace(each, spec=replace(each.spec, only_on=app_vm.only_on)) if each.spec.runs_in else each for each in own]
    return [ServiceRelease(name=service_of(app_vm), spec=app_vm, may_start_first=False), *own]


def _with_spec(service: ServiceRelease, spec: VmSpec) -> ServiceRelease:
    if not spec.runs_in:
        return service
    base = service.bases[architecture_of(spec)]
    base_image, copied = ("", "") if base == spec.image else (base, service.copied)
    return replace(service, spec=spec, base_image=base_image, copied=copied, other_base_images=UNSET)
