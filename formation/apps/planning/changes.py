"""Compares a VM's spec with the wanted one, and sorts the differences by how they can be applied. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from msgspec.structs import asdict, replace

from formation.core.event import (
    Event,
    NetworkAttached,
    VmCopiesSet,
    VmFailoverSet,
    VmResized,
    VmRestricted,
    VmSleepSet,
    VolumeGrown,
)
from formation.core.failover import policy_of
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.guest import GuestOptions
from formation.core.own_names import Origins, own_volume
from formation.core.share import hides_volume
from formation.core.spec import PortMap, VmSpec, VolumeSpec, definition_of
from formation.core.spec.architectures import image_fields, images_of
from formation.core.spec.size_text import describe_size
from formation.core.units import MIB, format_size

# No event changes these.
_FIXED_FIELDS = ("gpus", "cpu_pin", "replica")
# Parts of the definition that a running guest need not restart for.
_LIVE_FIELDS = ("expose", "depends_on", "restart", "require", "apart", "spread")
# An app VM has no limit, so its size mainly decides what it reserves.
_LIVE_IN_APP_VM = ("vcpus", "memory_mib", "sizing")
# The fields whose names a user would not recognise.
_TITLES = {
    "env": "environment",
    "process": "command or user",
    "secrets": "environment, labels, secrets or configs",
    "health": "health check",
    "expose": "exposed ports",
    "shares": "shared directories",
    "guest": "guest options",
    "job": "job settings",
    "depends_on": "dependencies",
    "restart": "restart policy",
    "require": "required labels",
    "cpu_pin": "CPU pinning",
    "gpus": "GPUs",
}


def definition_changes(has: VmSpec, wanted: VmSpec) -> list[str]:
    """Describe the differences between the definitions. The list is empty if there are none."""
    names = [name for name in asdict(definition_of(wanted)) if name not in ("architecture", "other_images")]
    # The image's name is only for display.
    return [_describe(name, has, wanted) for name in names if name != "image_name" and _differs(name, has, wanted)]


def needs_restart(has: VmSpec, wanted: VmSpec) -> bool:
    """Whether the definitions differ in a way that only a new boot applies."""
    live_fields = (*_LIVE_FIELDS, *_LIVE_IN_APP_VM) if wanted.is_app_vm else _LIVE_FIELDS
    live = {name: getattr(wanted, name) for name in live_fields}
    if _keeps_images(has, wanted):
        live |= image_fields(images_of(wanted))
    return bool(definition_changes(replace(has, **live), wanted))


def fixed_changes(has: VmSpec, wanted: VmSpec) -> list[str]:
    """Describe the differences that need a new VM."""
    fields = [_describe(name, has, wanted) for name in _FIXED_FIELDS if _differs(name, has, wanted)]
    # A volume is attached to the old definition, to which a failed trial also returns.
    return fields + [f"the mount at {each.path}" for each in wanted.volumes if hides_volume(has.shares, each.path)]


def live_changes(has: VmSpec, wanted: VmSpec, origins: Origins) -> Iterator[tuple[str, Event]]:
    """Yield the differences that apply to a running VM, each with its event. Leaving a network is not among them."""
    if not wanted.runs_in:
        yield from _whole_vm_changes(has, wanted, origins)
    for name in wanted.networks:
        if name not in has.networks:
            yield f"joins network {name}", NetworkAttached(name=name)


def _whole_vm_changes(has: VmSpec, wanted: VmSpec, origins: Origins) -> Iterator[tuple[str, Event]]:
    policy = policy_of(wanted)
    if (has.next_failover or policy_of(has)) != policy:
        yield f"failover {f'after {policy.failover_s} s' if policy.failover_s else 'off'}", VmFailoverSet(policy=policy)
    if set(has.only_on) != set(wanted.only_on):
        yield "permitted nodes", VmRestricted(only_on=wanted.only_on)
    copies = wanted_copies(has, wanted)
    if copies is not None and copies != has.copies:
        yield "copies", VmCopiesSet(policy=copies)
    after_s = wanted.sleep_after_s
    if has.sleep_after_s != after_s:
        yield f"sleep {f'after {after_s} s' if after_s else 'off'}", VmSleepSet(sleep_after_s=after_s)
    if wanted.disk_gib > has.disk_gib:
        yield f"root disk {has.disk_gib}GiB -> {wanted.disk_gib}GiB", VmResized(disk_gib=wanted.disk_gib)
    if wanted.is_root_growing and not has.is_root_growing:
        yield "root disk grows as needed", VmResized(is_root_growing=True)
    sizes = {volume.name: volume.size_gib for volume in has.volumes}
    for volume in wanted.volumes:
        size_gib = sizes.get(volume.name, volume.size_gib)
        if volume.size_gib > size_gib:
            text = f"volume {own_volume(volume.name, origins)} {size_gib}GiB -> {volume.size_gib}GiB"
            yield text, VolumeGrown(name=volume.name, size_gib=volume.size_gib)


def wanted_copies(has: VmSpec, wanted: VmSpec) -> CopyPolicy | None:
    """Return the copy policy for an existing VM. One that no longer needs copies keeps its backups."""
    if wanted.copies is not None or has.copies is None:
        return wanted.copies
    return replace(has.copies, count=0)


def loses_backups(has: VmSpec, wanted: VmSpec) -> bool:
    """Whether the wanted policy keeps fewer backups, which deletes the others at once."""
    before, after = has.copies, wanted_copies(has, wanted)
    return before is not None and after is not None and (after.hourly < before.hourly or after.daily < before.daily)


def volume_changes(has: VmSpec, wanted: VmSpec) -> tuple[list[VolumeSpec], list[VolumeSpec]]:
    """Return the named volumes to detach and those to attach. One whose mount changes is in both."""

    def missing(spec: VmSpec, other: VmSpec) -> list[VolumeSpec]:
        mounts = {(volume.name, volume.path, volume.is_read_only) for volume in other.volumes}
        named = (volume for volume in spec.volumes if volume.name in spec.named_volumes)
        return [volume for volume in named if (volume.name, volume.path, volume.is_read_only) not in mounts]

    return missing(has, wanted), missing(wanted, has)


def fixed_ports(spec: VmSpec) -> set[str]:
    """Return the node's ports that the VM needs, such as `8080/tcp`."""
    return {f"{port.host_port}/{port.transport}" for port in spec.host_ports if port.host_port}


def fixed_ports_of(specs: Iterable[VmSpec]) -> set[str]:
    """Return the node's ports that any of these VMs needs."""
    return set(chain.from_iterable(fixed_ports(spec) for spec in specs))


def _differs(name: str, has: VmSpec, wanted: VmSpec) -> bool:
    return images_of(has) != images_of(wanted) if name == "image" else bool(getattr(has, name) != getattr(wanted, name))


def _keeps_images(has: VmSpec, wanted: VmSpec) -> bool:
    """Whether architectures are only added or dropped."""
    before, after = images_of(has), images_of(wanted)
    return {before[name] == after[name] for name in before.keys() & after.keys()} == {True}


def _describe(name: str, has: VmSpec, wanted: VmSpec) -> str:
    def both(title: str, show: Any) -> str:
        return f"{title} {show(getattr(has, name))} -> {show(getattr(wanted, name))}"

    match name:
        case "image" if has.image_name != wanted.image_name:
            return f"image {has.image_name} -> {wanted.image_name}"
        case "image" if images_of(has).keys() != images_of(wanted).keys():
            before, after = (" and ".join(sorted(images_of(each))) for each in (has, wanted))
            return f"{'architectures' if _keeps_images(has, wanted) else 'image for'} {before} -> {after}"
        case "secrets" if wanted.guest and wanted.guest.copied:
            return "environment, labels, secrets, configs or copied files"
        case "guest" if wanted.is_app_vm and bool(has.on_host) != bool(wanted.on_host):
            return "moves to the host" if wanted.on_host else "moves into a VM"
        case "guest" if has.guest and wanted.guest and _without_mounts(has.guest) == _without_mounts(wanted.guest):
            return "mounts"
        case "vcpus":
            return both("vCPUs", str)
        case "memory_mib":
            return both("memory", lambda size_mib: format_size(size_mib * MIB))
        case "sizing" if wanted.runs_in:
            return "limits or reservations"
        case "sizing":
            return f"size {describe_size(has)} -> {describe_size(wanted)}"
        case "publish":
            return both("ports", _ports_text)
        case "local_ports":
            return both("local ports", _ports_text)
    return _TITLES.get(name, name)


def _without_mounts(guest: GuestOptions) -> GuestOptions:
    return replace(guest, bound=(), shared=())


def _ports_text(ports: Iterable[PortMap]) -> str:
    texts = (f"{port.host_port or 'any'}:{port.guest_port}" + ("/udp" if port.transport == "udp" else "") for port in ports)
    return " ".join(texts) or "none"
