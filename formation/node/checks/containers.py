"""The API's checks of requests that involve app VMs and their containers."""

from __future__ import annotations

from formation.core.errors import ConflictError, DeniedError
from formation.core.event import RecordKind, VmDesired
from formation.core.event.apps import AppReleased
from formation.core.grants import Role
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmRecord, VmSpec
from formation.core.spec.containers import enclosing_vm_id, without_containers
from formation.core.spec.service_backups import snapshot_point
from formation.node.queries.local import LocalNode
from formation.releases import Capability
from formation.state.machine.specs.membership import void_container


def may_operate_app_vm(local: LocalNode, vm: VmRecord, account_id: str) -> bool:
    """Whether an account is an operator of a container's app VM. True for any other record.

    On the host, that would make it root of the machine, so only the owner is.
    """
    outer = local.state.view.vm(vm.spec.runs_in_id or vm.vm_id)
    if outer is not None and account_id != vm.owner and outer.spec.on_host:
        return False
    return not vm.spec.runs_in_id or _is_operator(local, vm.spec.runs_in_id, account_id)


def check_may_operate_app_vm(local: LocalNode, vm: VmRecord, account_id: str, *, action: str) -> None:
    """Raise `DeniedError` if an action on a container's whole VM would reach a service that the account may not operate."""
    if may_operate_app_vm(local, vm, account_id):
        return
    service_ids = local.state.replica.state.membership.service_ids(enclosing_vm_id(vm))
    if not all(_is_operator(local, vm_id, account_id) for vm_id in service_ids):
        raise DeniedError(
            f"{own_name(vm.spec.name)} runs in {own_name(vm.spec.runs_in or '')}, "
            f"and only an operator of all services there may {action}",
            hint=f"ask its owner to do that, or to grant you the operator role on them or on {vm.spec.runs_in}",
        )


def _is_operator(local: LocalNode, vm_id: str, account_id: str) -> bool:
    role = local.state.view.role(vm_id, account_id)
    return role is not None and role >= Role.OPERATOR


def check_app_vm_follows(local: LocalNode, vm: VmRecord, event: VmDesired, account_id: str) -> None:
    """Reject the start of a container that would wait for its app VM in vain, or whose snapshot cannot be restored."""
    if not vm.spec.runs_in or event.desired is not Desired.RUNNING or event.generation <= vm.spec.generation:
        return
    if local.state.replica.state.forwarding.starts_others(vm.vm_id):
        check_may_operate_app_vm(local, vm, account_id, action="start it")
    if event.restore:
        _check_snapshot_restore(local, vm, event.restore)


def _check_snapshot_restore(local: LocalNode, vm: VmRecord, name: str) -> None:
    state, ref = local.state.replica.state, snapshot_point(vm.spec, name)
    state.volume_rules.check(state.forwarding.snapshot_restore(vm.vm_id, name), ref.set_id, vm.owner)
    backups = local.state.view.backup_set(ref.set_id)
    point = None if backups is None else backups.point(ref.number)
    if point is None or not any(each == local.node_id or local.is_live_member(each) for each in point.holders):
        raise ConflictError(
            f"no reachable node holds snapshot {name}, which is point {ref.number}; nothing was changed",
            hint=f"start one of its holders: formation backup list {vm.spec.name}",
        )


def check_new_member(local: LocalNode, spec: VmSpec, owner: str) -> None:
    """Raise `ConflictError` if a new container cannot join its app VM."""
    if spec.runs_in:
        app_vm = local.state.replica.state.cell(RecordKind.VM, spec.runs_in_id or "")
        if void := void_container(spec, owner, app_vm):
            raise ConflictError(f"cannot create {own_name(spec.name)}: {void}", hint="formation up")


def check_layout(local: LocalNode, event: AppReleased, owner: str) -> None:
    """Raise `ConflictError` if an older client's release has a VM that needs a volume of the app VM."""
    release, layout = event.content, local.state.replica.state.apps.layout_for(event, owner)
    if layout and not any(each.spec.is_app_vm for each in release.services):
        own_vms = {vm.spec.app for vm in without_containers(local.state.view.vms()) if vm.owner == owner}
        for service in release.services:
            spec, mounts = layout.fitted(service.spec), service.spec.guest.shared if service.spec.guest else ()
            if mounts and (spec.app in own_vms or not spec.runs_in or any(each.is_copied for each in mounts)):
                raise ConflictError(
                    f"{service.name} would need a file server for volume {mounts[0].volume}, which this client cannot add "
                    f"beside {own_name(layout.app_vm.name)}; nothing was changed",
                    hint=f"upgrade the client to {Capability.APP_VMS.since}, or first run: formation down -p {event.name}",
                )
    held: set[str] = set()
    for service in release.services:
        if service.spec.is_app_vm:
            held.update(service.spec.named_volumes)
    for service in release.services:
        if not service.spec.is_app_vm and (names := held.intersection(service.spec.named_volumes)):
            raise ConflictError(
                f"this client cannot deploy {service.name} alone: volume {min(names)} is in the app VM; nothing was changed",
                hint=f"upgrade the client to version {Capability.APP_VMS.since}, or deploy all services first: formation up",
            )
