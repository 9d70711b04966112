"""Defines an app VM from the top-level settings and those of its services."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from formation.compose import names
from formation.compose.definition import Build, Location, ServiceDefinition
from formation.compose.mapping import machine
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import Setting
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.lifecycle import is_job
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.access import HOST_KERNEL
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.member import AppMember
from formation.core.own_names import APP_VM_SERVICE
from formation.core.spec import MEMORY_MIB_MIN, Restart
from formation.core.spec.merged_settings import COPY_FIELDS, PLACEMENT_KEYS, STRICTEST, merged

NAME = APP_VM_SERVICE
APP_VM_BUILD = Build(context=Path(__file__).parents[2] / "app_vm", dockerfile="Formfile")
APP_VM_BUILD_WITH_MODULES = replace(APP_VM_BUILD, dockerfile="modules.Formfile")
_DEFAULTS_WITH_DATA = {"failover": 0} | {key: getattr(CopyPolicy(), field) for key, field in COPY_FIELDS.items()}
_SIZE_FIELDS = {"cpus": "vcpus", "memory": "memory_mib", "disk": "disk_gib"}


def app_vm_draft(server: Draft, defaults: Mapping[str, Setting]) -> Draft:
    """Return an app VM without volumes. It takes the place of the file server, so it also has that one's stated settings."""
    stated = defaults["file_server"].node.entries if "file_server" in defaults else {}
    return Draft(
        project=server.project,
        findings=server.findings,
        app=server.app,
        name=NAME,
        vm_name=names.app_vm_name(server.app),
        node=server.node,
        settings={**defaults, **{key: each for key, each in server.settings.items() if key in stated}},
    )


def define_app_vm(draft: Draft, containers: Sequence[Draft], *, is_on_host: bool) -> ServiceDefinition:
    """Return the app VM, once it has the shared volumes. The containers get its placement."""
    if not draft.fields.get("volumes"):
        draft.settings = {key: each for key, each in draft.settings.items() if each.is_default}
    draft.fields |= {field: size for key, field in _SIZE_FIELDS.items() if (size := draft.own_setting(key))}
    placement = {key: each for key in PLACEMENT_KEYS if (each := _placement(key, draft, containers))}
    protection = {key: each for key in STRICTEST if (each := _protection(key, draft, containers))}
    groups = {key: each.settings[key] for each in containers for key in ("apart", "spread") if key in each.settings}
    draft.settings = {**groups, **draft.settings, **placement, **protection}
    machine.map_placement(draft)
    draft.fields["sleep_after_s"] = _sleep_after_s(containers)
    draft.fields["named_volumes"] = tuple(volume.name for volume in draft.fields.get("volumes", ()))
    for container in containers:
        container.settings = {**container.settings, **placement}
    taken = {*draft.project.section("services"), *draft.project.inactive_services}
    if is_on_host:
        draft.fields["guest"] = GuestOptions(on_host=OnHost())
        draft.request_access(draft.node, HOST_KERNEL, "all of the app's containers", is_required=True)
    return replace(app_vm_service(draft.app, draft.node.location, draft.fields, taken=taken), access=tuple(draft.access))


def app_vm_service(app: str, location: Location, fields: Mapping[str, Any], *, taken: Collection[str]) -> ServiceDefinition:
    """Return an app VM with these further fields of `VmSubmitted`. `taken` has the names of the app's services."""
    name = NAME
    while name in taken:
        name += "_"
    fixed = {
        "name": names.app_vm_name(app),
        "app": AppMember(app=app, service=name),
        "is_app_vm": True,
        "networks": (),
        "restart": Restart.ALWAYS,
    }
    return ServiceDefinition(
        name=name,
        location=location,
        image="",
        build=APP_VM_BUILD,
        fields={"vcpus": 1, "memory_mib": MEMORY_MIB_MIN, **fields, **fixed},
        may_start_first=False,
    )


def with_modules(app_vm: ServiceDefinition) -> ServiceDefinition:
    """Return an app VM whose image has the kernel's optional modules."""
    return replace(app_vm, build=APP_VM_BUILD_WITH_MODULES, needs_modules=True)


def _placement(key: str, draft: Draft, containers: Sequence[Draft]) -> Setting | None:
    given = [each.settings[key] for each in containers if key in each.settings]
    given += [draft.settings[key]] if draft.own_setting(key) is not None else []
    if not given:
        return None
    # The layout has no containers that conflict, so only `file_server` can.
    value = merged(key, [each.value for each in given])
    return given[-1] if value is None else replace(given[0], value=value)


def _protection(key: str, draft: Draft, containers: Sequence[Draft]) -> Setting | None:
    """A service's setting also covers the volumes that it shares, but never weakens the protection of another's own data."""
    if not (given := [each.settings[key] for each in (draft, *containers) if key in each.settings]):
        return None
    deciding = [draft] if draft.own_setting(key) is not None else containers
    values = [each.own_setting(key) for each in deciding]
    owners = [each for each in containers if each.fields.get("volumes")]
    if key in COPY_FIELDS:
        # The image of a service without mounts may declare a volume.
        owners += [each for each in containers if "shared" not in each.guest]
    values += [each.setting(key, _DEFAULTS_WITH_DATA.get(key)) for each in owners]
    value = merged(key, [each for each in values if each is not None] or [given[0].value])
    for each in (each for each in containers if each.own_setting(key) not in (None, value)):
        message = f"its {key} has no effect, because a stricter value applies to other data of the app"
        each.warn(each.settings[key].node, message, f"set {key} in the top-level {EXTENSION}")
    # A copy policy must be recorded although the volumes are not all known yet.
    return replace(given[0], value=value, is_default=key not in COPY_FIELDS)


def _sleep_after_s(containers: Sequence[Draft]) -> int:
    """The VM sleeps once all of its services may."""
    if not (sleepers := [each for each in containers if each.setting("sleep_after")]):
        return 0
    first, node = sleepers[0], sleepers[0].settings["sleep_after"].node
    if first.is_on_host:
        first.warn(node, "it does not sleep, because it runs on the host")
        return 0
    if other := next((each for each in containers if each.fields.get("shares")), None):
        first.warn(node, f"it does not sleep, because {other.name} uses a host directory in the same VM")
        return 0
    if other := next((each for each in containers if each.nas_mounts or each.serial_devices), None):
        first.warn(node, f"it does not sleep, because {other.name} uses a NAS or a serial device in the same VM")
        return 0
    if other := next((each for each in containers if each not in sleepers and not is_job(each)), None):
        hint = f"set sleep_after in the top-level {EXTENSION}"
        first.warn(node, f"it does not sleep, because {other.name} stays awake in the same VM", hint)
        return 0
    return int(max(each.setting("sleep_after") for each in sleepers))
