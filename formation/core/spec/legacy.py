"""The form in which clients before version 0.4.0 hold an app VM or a container. Pure.

Those clients reject unknown fields, but they repeat earlier releases. So the new fields travel in two that they copy unchanged.

| field | older form |
|---|---|
| `is_app_vm`, `runs_in` | the required label `APP_VM_LABEL` and the variable `APP_VM_VARIABLE`, with the app VM's name |
| `guest.container` | JSON in the variable `OPTIONS_VARIABLE`, unless it has the defaults |

No node has that label. An older planner therefore replaces a VM that is to become a container, and a cluster that does not
know this form never starts such a service without its data. An older `app restore` drops the label, but not the variable.

Version 0.2.0 also drops which disks grow. `lost_growth` finds that out from the VM whose disks the new one starts with.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import UsageError
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.spec.records import ROOT_DISK, Definition, VmSpec

APP_VM_LABEL = "formation-app-vm"
APP_VM_VARIABLE = "FORMATION_APP_VM"
OPTIONS_VARIABLE = "FORMATION_CONTAINER_OPTIONS"

_Defined = TypeVar("_Defined", VmSpec, Definition)


def to_older_form(spec: VmSpec) -> VmSpec:
    """Return a spec in the older form. That of a plain VM stays as it is."""
    if not (spec.is_app_vm or spec.runs_in):
        return spec
    app_vm_name = spec.runs_in or spec.name
    previous = spec.previous and _marked(spec.previous, app_vm_name)
    return replace(_marked(spec, app_vm_name), previous=previous, is_app_vm=UNSET, runs_in=UNSET, runs_in_id=UNSET)


def from_older_form(spec: VmSpec) -> VmSpec:
    """Undo `to_older_form` for a release or a request, except for `runs_in_id`. Raises `UsageError`."""
    if not (app_vm_name := marked_app_vm(spec)):
        return spec
    spec = unmarked(spec, is_container=app_vm_name != spec.name)
    # An older client gives a stand-in the default failover.
    return replace(spec, is_app_vm=True) if app_vm_name == spec.name else replace(spec, runs_in=app_vm_name, failover_s=0)


def marked_app_vm(defined: VmSpec | Definition) -> str:
    """Return the name of the app VM if a definition has the older form; otherwise ""."""
    return defined.require.get(APP_VM_LABEL) or defined.env.get(APP_VM_VARIABLE, "")


def unmarked(defined: _Defined, *, is_container: bool) -> _Defined:
    """Return a definition without the label and the variables, and with a container's options. Raises `UsageError`."""
    env, require, guest = dict(defined.env), dict(defined.require), defined.guest
    require.pop(APP_VM_LABEL, None)
    env.pop(APP_VM_VARIABLE, None)
    if is_container:
        try:
            options = msgspec.json.decode(env.pop(OPTIONS_VARIABLE, "{}"), type=ContainerOptions)
        except msgspec.DecodeError as exc:
            raise UsageError(f"env: {OPTIONS_VARIABLE} is invalid", hint="leave that variable as the node has set it") from exc
        guest = replace(guest or GuestOptions(), container=options)
    return replace(defined, env=env, require=require, guest=guest)


def lost_growth(spec: VmSpec, growing_disks: Collection[str]) -> tuple[str, ...]:
    """Return those of its source's growing disks that a VM's client could not request as such.

    The VM gets their large, sparse files, which must count by their data as before. A later client keeps that, like `sizing`.
    """
    if spec.growing_disks or spec.sizing is not UNSET or spec.is_app_vm or spec.runs_in:
        return ()
    return tuple(name for name in spec.disk_sizes_gib if name in growing_disks and name not in spec.named_volumes)


def growth_fields(spec: VmSpec, names: Collection[str]) -> dict[str, Any]:
    """Return the fields of a spec or request in which these disks grow."""
    volumes = tuple(replace(each, is_growing=True) if each.name in names else each for each in spec.volumes)
    return {"volumes": volumes, "is_root_growing": ROOT_DISK in names or spec.is_root_growing}


def options_text(options: ContainerOptions) -> str:
    """Return the value of `OPTIONS_VARIABLE`."""
    return msgspec.json.encode(options, order="deterministic").decode()


def _marked(defined: _Defined, app_vm_name: str) -> _Defined:
    env, guest = defined.env | {APP_VM_VARIABLE: app_vm_name}, defined.guest
    if guest and guest.container not in (UNSET, ContainerOptions()):
        env = env | {OPTIONS_VARIABLE: options_text(guest.container)}
    require = defined.require | {APP_VM_LABEL: app_vm_name}
    return replace(defined, env=env, require=require, guest=guest and replace(guest, container=UNSET))
