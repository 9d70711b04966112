"""Which containers an app VM has, and what they inherit from it. Pure.

1. A container belongs to an app VM of its owner and its architecture.
2. It has that VM's placement, lease and restriction. They change in the same operation, so its addresses follow a move at once.
3. If it gets another owner, or the app VM is deleted first, the container becomes an unplaced VM.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from formation.core.failover import HANDED_OVER
from formation.core.model.workload.container import CONTAINER_COUNT_MAX
from formation.core.spec import Desired, VmPhase, VmSpec
from formation.core.spec.architectures import architecture_of
from formation.core.spec.containers import as_own_vm, lost_in_own_vm
from formation.core.spec.layout import Layout, layout_of
from formation.state.crdt import Fields, Stamp
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.objects import CONTAINERS_WRITER, ObjectState
from formation.state.machine.placement_rules import hand_over_status, keep_status_of
from formation.state.machine.specs.vm_changes import read_spec, write_spec


def app_vm_id_of(cell: ObjectState | None) -> str:
    """Return the id of the app VM that an undeleted container names; empty for any other object."""
    own = None if cell is None or cell.is_deleted else cell.fields.get("")
    return "" if own is None else own.get("runs_in_id") or ""


def container_ids_of(cell: ObjectState | None) -> list[str]:
    """Return the sorted ids of an app VM's containers, as far as they are final."""
    listed = None if cell is None else cell.fields.get(CONTAINERS_WRITER)
    return [] if listed is None else sorted(listed.read())


def void_container(spec: VmSpec, owner: str, app_vm: ObjectState | None) -> str:
    """Return why an account may not add this container to the VM that it names, or ""."""
    if app_vm is None or app_vm.is_deleted or app_vm.owner != owner or "" not in app_vm.fields:
        return f"the account has no app VM {spec.runs_in}"
    outer = read_spec(app_vm.fields[""])
    if not outer.is_app_vm or outer.name != spec.runs_in:
        return f"{outer.name} is not the app VM {spec.runs_in}"
    if architecture_of(outer) != architecture_of(spec):
        return f"{outer.name} is {architecture_of(outer)}, and the image of {spec.name} is for {architecture_of(spec)}"
    if bool(outer.is_sealed) != bool(spec.is_sealed):
        return f"only one of {outer.name} and its container {spec.name} is sealed"
    if len(container_ids_of(app_vm)) >= CONTAINER_COUNT_MAX:
        return f"{outer.name} already has the maximum of {CONTAINER_COUNT_MAX} containers"
    return ""


def void_transfer(cell: ObjectState | None) -> str:
    """Return why an object cannot get another owner, or "". Two accounts never share a VM."""
    own = None if cell is None else cell.fields.get("")
    return "an app's services share this vm; transfer them one by one" if own is not None and own.get("is_app_vm") else ""


@dataclass(eq=False)
class Membership:
    """Keeps these rules in the final state. The methods accept the id of any VM."""

    objects: ObjectTable

    def spec(self, vm_id: str) -> VmSpec:
        """Return the spec of an existing VM."""
        cell = self.objects.find(VM, vm_id)
        assert cell is not None
        return read_spec(cell.fields[""])

    def layout(self, owner: str, app: str) -> Layout | None:
        """Return an app's present layout, if older clients can deploy into it."""
        cells = filter(None, (self.objects.find(VM, vm_id) for vm_id in sorted(self.objects.cells[VM])))
        specs = (
            read_spec(cell.fields[""]) for cell in cells if cell.owner == owner and not cell.is_deleted and "" in cell.fields
        )
        return layout_of([spec for spec in specs if spec.app and spec.app.app == app])

    def containers(self, vm_id: str) -> Iterator[tuple[str, ObjectState]]:
        """Yield the containers of an app VM with their ids."""
        for container_id in container_ids_of(self.objects.find(VM, vm_id)):
            cell = self.objects.find(VM, container_id)
            assert cell is not None
            yield container_id, cell

    def service_ids(self, vm_id: str) -> list[str]:
        """Return the ids of an app VM's containers without the stand-ins, or else its own. Roles on all of them add up."""
        return [each for each, cell in self.containers(vm_id) if not cell.fields[""].get("stands_in_for")] or [vm_id]

    def follow_creation(self, vm_id: str, stamp: Stamp) -> None:
        """Add a container that `void_container` has passed to its app VM."""
        app_vm_id = app_vm_id_of(self.objects.find(VM, vm_id))
        if (app_vm := self.objects.find(VM, app_vm_id)) is not None:
            app_vm.fields.setdefault(CONTAINERS_WRITER, Fields()).replace(vm_id, True, stamp)
            self.objects.touch(VM, app_vm_id, app_vm)
            self.follow_change(app_vm_id, stamp)

    def follow_change(self, vm_id: str, stamp: Stamp) -> None:
        """Give an app VM's containers its present placement and restriction."""
        app_vm = self.objects.find(VM, vm_id)
        for container_id, cell in self.containers(vm_id):
            assert app_vm is not None
            own, only_on = cell.fields[""], tuple(app_vm.fields[""].get("only_on"))
            if cell.placed != app_vm.placed or tuple(own.get("only_on")) != only_on:
                before = read_spec(own)
                write_spec(own, before, replace(before, only_on=only_on), stamp)
                _place_with(cell, app_vm)
                self.objects.touch(VM, container_id, cell)

    def follow_deletion(self, vm_id: str, stamp: Stamp) -> None:
        """End the memberships of a container or an app VM that is about to be deleted."""
        for container_id, cell in list(self.containers(vm_id)):
            self.separate(container_id, cell, stamp)
        self._remove(vm_id)

    def separate(self, container_id: str, cell: ObjectState, stamp: Stamp) -> None:
        """Make an unplaced VM of a container."""
        self._remove(container_id)
        before = read_spec(cell.fields[""])
        desired = Desired.STOPPED if lost_in_own_vm(before) else before.desired
        write_spec(cell.fields[""], before, replace(as_own_vm(before), desired=desired), stamp)
        cell.placed = None
        keep_status_of(cell, "")
        self.objects.touch(VM, container_id, cell)

    def _remove(self, container_id: str) -> None:
        app_vm_id = app_vm_id_of(self.objects.find(VM, container_id))
        if (app_vm := self.objects.find(VM, app_vm_id)) is not None:
            app_vm.fields[CONTAINERS_WRITER].remove(container_id)
            self.objects.touch(VM, app_vm_id, app_vm)


def _place_with(container: ObjectState, app_vm: ObjectState) -> None:
    before, after = container.placed, app_vm.placed
    container.placed = after
    if (
        before is not None
        and after is not None
        and before[0] != after[0]
        and (after[1] == HANDED_OVER or _has_ended(container, before[0]))
    ):
        hand_over_status(container, source=before[0], target=after[0])
    elif before != after:
        keep_status_of(container, "" if after is None else after[0])


def _has_ended(container: ObjectState, holder: str) -> bool:
    """Whether its service has exited and stays down. Without that status, a failover would run the service again."""
    status = container.fields.get(holder) or Fields()
    is_current = status.get("exit_generation") == container.fields[""].get("generation")
    return is_current and status.get("phase") in (VmPhase.STOPPED, VmPhase.FAILED)
