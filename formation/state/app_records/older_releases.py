"""Reads the release of a client before version 0.4.0 as it runs in an app VM. No replicated rule depends on the result."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.app import ServiceRelease, is_file_server
from formation.core.spec import MEMORY_MIB_MIN, VmSpec
from formation.core.spec.app_vm import named_disks, with_containers, with_policies
from formation.core.spec.architectures import architecture_of
from formation.core.spec.layout import Layout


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
    assert app_vm.app is not None
    return [ServiceRelease(name=app_vm.app.service, spec=app_vm, may_start_first=False), *own]


def _with_spec(service: ServiceRelease, spec: VmSpec) -> ServiceRelease:
    if not spec.runs_in:
        return service
    base = service.bases[architecture_of(spec)]
    base_image, copied = ("", "") if base == spec.image else (base, service.copied)
    return replace(service, spec=spec, base_image=base_image, copied=copied, other_base_images=UNSET)
