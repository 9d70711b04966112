"""An app VM has one copy policy, but a request may name any of its containers. Pure.

Such a request leaves the other containers with the policy that they had, and the app VM gets one that satisfies all of them.
A shorter retention therefore takes effect once it has been requested for every service with a volume, or for the app VM itself.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from formation.core.model.copies import NO_COPIES, CopyPolicy
from formation.core.spec import VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.state.crdt import Stamp
from formation.state.machine.objects import CONTAINERS_WRITER, ObjectState
from formation.state.machine.specs.vm_changes import read_spec


def stored_policies(app_vm: ObjectState | None) -> dict[str, CopyPolicy]:
    """Return the policies of the containers that have their own, by id."""
    listed = None if app_vm is None else app_vm.fields.get(CONTAINERS_WRITER)
    entries = {} if listed is None else listed.read()
    return {vm_id: msgspec.convert(value, CopyPolicy) for vm_id, value in entries.items() if value is not True}


def store_policies(app_vm: ObjectState, policies: Mapping[str, CopyPolicy], stamp: Stamp) -> None:
    """Replace those policies. Each is the value of its container's entry in the app VM's list, which is otherwise True."""
    if (listed := app_vm.fields.get(CONTAINERS_WRITER)) is not None:
        for vm_id in sorted(listed.read()):
            listed.replace(vm_id, msgspec.to_builtins(policies.get(vm_id, True)), stamp)


def present_policies(app_vm: ObjectState, containers: Mapping[str, VmSpec]) -> dict[str, CopyPolicy]:
    """Return the policy on which each container relies, by id. An empty id stands for the volumes that none mounts."""
    outer = read_spec(app_vm.fields[""])
    users = [vm_id for vm_id, spec in containers.items() if mounted_volumes(spec)]
    if {each.name for each in outer.volumes}.difference(*map(mounted_volumes, containers.values())):
        users.append("")
    return dict.fromkeys(users, outer.copies or NO_COPIES) | stored_policies(app_vm)


def satisfying_all(policies: Collection[CopyPolicy]) -> CopyPolicy:
    """Return the weakest policy that copies and keeps as much as each of these."""
    copying = [each for each in policies if each.count] or policies
    return CopyPolicy(
        count=max(each.count for each in policies),
        every_s=min(each.every_s for each in copying),
        hourly=max(each.hourly for each in policies),
        daily=max(each.daily for each in policies),
        keep_deleted_s=max(each.keep_deleted_s for each in policies),
    )
