"""Prepares the recovery of a VM, or of one container's files: chooses its node, and gives that node the keys."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from formation.api.node import LIST_NODES
from formation.api.vms import EXPLAIN_PLACEMENT, GET_VM, LIST_VMS, ShownVm
from formation.client.copies import set_of
from formation.client.copies.history import named_volumes_of
from formation.client.copies.keys import send_keys
from formation.client.copies.lookup import is_reachable as is_held
from formation.client.copies.lookup import stored_id
from formation.client.copies.resolver import Resolver, Source
from formation.client.intents import Account
from formation.client.node import Client
from formation.client.vms.condition import app_of, node_id_of
from formation.client.vms.updates import spec_of
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DeniedError
from formation.core.event import VmRecovered, VmRecoveredFromPoint
from formation.core.model.copies import RESTORING, PointRef
from formation.core.model.workload.reasons import Reason, parse_reason, reports_unusable_disk
from formation.core.own_names import Origins, own_name, own_volume
from formation.core.spec import ROOT_DISK
from formation.core.spec.service_backups import has_other_data, private_volumes, restored_volumes


def is_reachable(api: Client, vm: ShownVm) -> bool:
    """Whether the VM is placed on a reachable node."""
    return node_id_of(vm) in _live_nodes(api)


def check_needs_recovery(api: Client, vm: ShownVm) -> None:
    """Raise `ConflictError` if the VM's node is reachable, unless that node cannot restore or use the VM's disks."""
    name, app_vm_id = vm["spec"]["name"], vm["spec"].get("runs_in_id")
    if not _needs_recovery(api, api.fetch(GET_VM, app_vm_id) if app_vm_id else vm):
        raise ConflictError(
            f"{own_name(name)} does not need to be recovered: its node {vm['node']} is reachable",
            hint=f"move it with its data: formation vm migrate {name}; or give up its current disks: --to NODE",
        )


def is_back_with_app_vm(api: Client, vm: ShownVm) -> bool:
    """Whether a container's app VM has been recovered, as when a script recovers each service in turn."""
    app_vm = api.fetch(GET_VM, vm["spec"]["runs_in_id"]) if "runs_in_id" in vm["spec"] else None
    return app_vm is not None and bool(app_vm["spec"].get("recovery")) and not _needs_recovery(api, app_vm)


def vm_to_recover(api: Client, vm: ShownVm, *, to: str, is_empty: bool, has_disk: bool = False) -> ShownVm:
    """Return the VM or container itself, or else its app VM. Raises `ConflictError` if other services would lose data."""
    if "runs_in_id" not in (spec := vm["spec"]):
        return vm
    app_vm = api.fetch(GET_VM, spec["runs_in_id"])
    siblings = [spec_of(each) for each in restore_scope(api, vm).others]
    affects_others = has_other_data(spec_of(app_vm), spec_of(vm), siblings)
    stays = to in ("", node_id_of(vm)) and not has_disk
    if _needs_recovery(api, app_vm):
        return vm if is_empty and affects_others else app_vm
    if affects_others and not stays:
        raise ConflictError(
            f"{own_name(spec['name'])} runs in {own_name(spec['runs_in'])}, "
            "so this would replace the disks of all services there",
            hint=f"if you mean that, run it for {spec['runs_in']}; for its volumes: formation backup restore {spec['name']}",
        )
    return vm if stays else app_vm


def prepare_empty_start(api: Client, vm: ShownVm, key: KeyPair, *, to: str) -> VmRecovered:
    """Return the event that gives a VM or a container empty disks. A lost app VM's other volumes come from its copy."""
    if "runs_in_id" not in vm["spec"]:
        return VmRecovered(node_id=to)
    if is_reachable(api, vm):
        return VmRecovered(node_id=to or node_id_of(vm))
    app_vm = api.fetch(GET_VM, vm["spec"]["runs_in_id"])
    source = Resolver(api, vm["owner"]).start_point(app_vm)
    return VmRecovered(node_id=prepare_recovery(api, app_vm, source, key, to=to).node_id if source else to)


def _needs_recovery(api: Client, vm: ShownVm) -> bool:
    copy = vm["status"].get("copy", {})
    if (problem := copy.get("problem", "")) and copy.get("activity") == RESTORING:
        return True
    if reports_unusable_disk(problem) or reports_unusable_disk(vm["status"]["reason"]):
        return True
    return not is_reachable(api, vm) or parse_reason(problem) is Reason.CANNOT_RESTORE


def check_has_image(vm: ShownVm) -> None:
    """Raise `ConflictError` if a recovered VM would wait for its image. Only such a VM can be given another one."""
    if vm.get("is_image_missing"):
        name = vm["spec"]["name"]
        command = "formation up --pull always --build" if app_of(vm) else f"formation vm update {name} --image IMAGE"
        if not app_of(vm) and vm["spec"]["desired"] != "running":
            command += f" && formation vm start {name}"
        raise ConflictError(
            f"{own_name(name)} keeps its data, but cannot start: no reachable node has its image {vm['spec']['image_name']}",
            hint=f"start a node that has it, or pull or build it again: {command}",
        )


def prepare_recovery(api: Client, vm: ShownVm, source: Source, key: KeyPair, *, to: str = "") -> VmRecoveredFromPoint:
    """Choose a node, give it the keys, and return the event that starts the VM there from a point.

    Args:
      to: a node id. By default the VM's own node if it is reachable, then a holder of the point, then any node.

    Raises:
      ConflictError: the VM fits on no such node, or no reachable node holds the point.
      DeniedError: `key` does not open the set's keys.
    """
    backup_set, number = set_of(source[0]), source[1]["number"]
    point = backup_set.point(number)
    assert point is not None
    if not _live_nodes(api).intersection(point.holders):
        raise ConflictError(
            f"no reachable node holds point {number}; nothing was changed", hint=f"formation backup list {backup_set.name}"
        )
    fitting = [one for one in fitting_nodes(api, vm, to=to) if not backup_set.only_on or one in backup_set.only_on]
    if not fitting:
        raise ConflictError(
            f"cannot recover {own_name(vm['spec']['name'])} there: "
            f"the backups of {own_name(backup_set.name)} are restricted to other nodes",
            hint=f"formation backup list {backup_set.name}",
        )
    node_id = max(fitting, key=lambda one: (one == node_id_of(vm), one in point.holders))
    try:
        send_keys(api, backup_set, node_id, key)
    except DeniedError:
        # A standby has the keys already, so a manager, who cannot open them, can recover the VM there.
        if not (vm["spec"].get("failover_s") and backup_set.set_id == vm["vm_id"] and node_id in point.copy_holders):
            raise
    return VmRecoveredFromPoint(node_id=node_id, point=PointRef(backup_set.set_id, number))


def fitting_nodes(api: Client, vm: ShownVm, *, to: str = "", disk_id: str = "") -> Sequence[str]:
    """Return the nodes that can take a VM. Raises `ConflictError` if none can, so that it keeps its placement."""
    name = vm["spec"]["name"]
    explained = api.fetch(EXPLAIN_PLACEMENT, vm["vm_id"], query={"disk": disk_id} if disk_id else None)
    verdicts = [one for one in explained["nodes"] if to in ("", one["node_id"])]
    if fitting := [one["node_id"] for one in verdicts if one["fits"]]:
        return fitting
    why = "; ".join(f"{one['name']}: {one['why']}" for one in verdicts) or "that node is unreachable"
    raise ConflictError(f"cannot recover {own_name(name)}: {why}", hint=f"formation vm why {name}")


def _live_nodes(api: Client) -> set[str]:
    return {node["node_id"] for node in api.fetch(LIST_NODES) if node["live"]}


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRestore:
    """What the restore of a container would change."""

    vm: ShownVm
    volumes: tuple[str, ...]
    others: tuple[ShownVm, ...]
    """The other containers of its app VM."""

    def warnings(self, origins: Origins | None = None) -> Iterator[str]:
        """Yield what its owner must know first. `origins` are those of its app."""
        origins = origins or {}
        for name in sorted(named_volumes_of(self.vm).difference(self.volumes)):
            yield f"volume {own_volume(name, origins)} is not restored from this point, and keeps its present data"
        for name in self.volumes:
            if users := [each["spec"]["name"] for each in self.others if name in named_volumes_of(each)]:
                volume = own_volume(name, origins)
                yield f"volume {volume} is also used by {', '.join(users)}, which will restart with the restored data"


def restore_scope(api: Client, vm: ShownVm, *, is_snapshot: bool = False) -> ServiceRestore:
    """Return the most that the restore of a container's point or snapshot changes."""
    rows = (each for each in api.fetch(LIST_VMS) if each["vm_id"] != vm["vm_id"])
    others = tuple(each for each in rows if each["spec"].get("runs_in_id") == vm["spec"]["runs_in_id"])
    volumes = (private_volumes if is_snapshot else restored_volumes)(spec_of(vm), map(spec_of, others))
    return ServiceRestore(vm=vm, volumes=tuple(sorted(volumes)), others=others)


def plan_service_restore(account: Account, vm: ShownVm, source: Source, key: KeyPair, *, to: str = "") -> ServiceRestore:
    """Plan the restore, or raise `ConflictError`."""
    from formation.client.copies.contents import point_contents

    name, app_vm, number = vm["spec"]["name"], vm["spec"]["runs_in"], source[1]["number"]
    if not is_reachable(account.api, vm):
        message = f"cannot restore {own_name(name)} alone: {own_name(app_vm)}, in which it runs, is not on a reachable node"
        raise ConflictError(message, hint=f"first bring back all its services: formation vm recover {app_vm}")
    if to not in ("", node_id_of(vm)):
        message = f"cannot restore {own_name(name)} on another node: it runs in {own_name(app_vm)}"
        raise ConflictError(message, hint=f"omit --to, or first move all its services: formation vm migrate {app_vm}")
    if not is_held(source[1]):
        raise ConflictError(
            f"no reachable node holds point {number}; nothing was changed", hint=f"formation backup list {name}"
        )
    # This also proves, before anything stops, that the key opens the point.
    manifest, _ = point_contents(account, *source, key)
    scope = restore_scope(account.api, vm)
    volumes = tuple(name for name in scope.volumes if name in dict(manifest.disks))
    if not volumes and ROOT_DISK not in dict(manifest.disks):
        raise ConflictError(
            f"point {number} has no volume that {own_name(name)} writes to; nothing was changed",
            hint=f"get its files with formation backup cp, or restore all services: formation backup restore {app_vm} {number}",
        )
    return dataclasses.replace(scope, volumes=volumes)


def prepare_service_restore(account: Account, plan: ServiceRestore, source: Source, key: KeyPair) -> VmRecoveredFromPoint:
    """Give the container's node the keys, and return the event that replaces its root and volumes. The volumes are retained."""
    (backups, point), node_id = source, node_id_of(plan.vm)
    send_keys(account.api, set_of(backups), node_id, key)
    return VmRecoveredFromPoint(node_id=node_id, point=PointRef(stored_id(backups), point["number"]), only_volumes=plan.volumes)
