"""Brings back everything that an account has on unreachable nodes: its VMs, and the volumes of apps that are down.

Nothing that may have had data starts without it, and what was stopped stays stopped. One that fails does not hold
the others up. The nodes start the VMs in the order of their dependencies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from formation.api.node import GET_STATUS, LIST_NODES
from formation.api.vms import GET_VM, LIST_VMS, ShownVm
from formation.api.volumes import holder_id
from formation.client.copies.resolver import Resolver, Source
from formation.client.intents import network_id_of, sign_and_submit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.polling import poll
from formation.client.vms.condition import ENDED_PHASES, app_of, copy_count, is_failing
from formation.client.vms.recovery import check_has_image, fitting_nodes, prepare_recovery
from formation.client.volumes import Volume, Volumes
from formation.core.errors import ConflictError, DeniedError, NotFoundError, QuorumError, UnavailableError
from formation.core.event import VmRecovered, VmRecoveredFromPoint
from formation.core.failover import UNKNOWN_PLACEMENT
from formation.core.model.workload.clone import original_of

POLL_S = 0.5
# `cluster recover` returns as soon as its node responds again, which may be just before that has a quorum.
QUORUM_WAIT_S = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Stranded:
    """A VM or a volume, and what becomes of it."""

    kind: Literal["vm", "volume"]
    id: str
    name: str
    node: str
    """The name of the unreachable node."""
    app: str = ""
    taken_ms: int = 0
    """The time of the copy from which it continues; 0: it has no data, or a problem."""
    problem: str = ""
    hint: str = ""


class StrandedRecovery:
    """The steps of `formation vm recover --all`."""

    def __init__(self, api: Client, signer: Signer) -> None:
        self._api, self._signer, self._volumes = api, signer, Volumes(api, lambda: signer)
        self._needs_quorum = True

    def plan(self, *, needs_quorum: bool = True) -> list[Stranded]:
        """Return what the account has on unreachable nodes, volumes first. Nothing is changed.

        Args:
          needs_quorum: without this, the plan can only be shown.

        Raises:
          QuorumError: the cluster must be recovered first.
          DeniedError: there are such VMs, but the account has no VM at all, so this is probably the wrong key.
        """
        self._needs_quorum = needs_quorum
        lost, vms = self._stranded(), self._vms()
        found = [
            Stranded(kind="volume", id=volume.id, name=volume.name, node=volume.node)
            for volume in self._own_volumes()
            if volume.state != "attached" and volume.node and not volume.record["is_node_up"]
        ]
        if lost and not (vms or found):
            raise DeniedError(
                "the VMs on unreachable nodes belong to other accounts than this machine's",
                hint="with their owner's saved words: formation key restore words.txt owner; then run this command with "
                "FORMATION_ACCOUNT_KEY set to the file that it names",
            )
        found += [
            Stranded(kind="vm", id=vm["vm_id"], name=vm["spec"]["name"], node=lost[vm["vm_id"]], app=app_of(vm))
            for vm in sorted(vms, key=lambda vm: vm["spec"]["name"])
            # The clone of a drill or a rehearsal expires by itself.
            if vm["vm_id"] in lost and not original_of(app_of(vm))
        ]
        return [_attempt(self._with_copy, item) for item in found]

    def apply(self, plan: Sequence[Stranded]) -> list[Stranded]:
        """Recover the items without a problem, and return all of them with the problems that arose."""
        return [item if item.problem else _attempt(self._recover, item) for item in plan]

    def wait(self, items: Sequence[Stranded]) -> Iterator[dict[str, str]]:
        """Yield the states of the VMs that are not back, by name, until none of them is on its way.

        The other VMs of their apps count too, because the outage may have stopped them. One with dependencies could wait for
        ever if a part of its app has a problem.
        """
        ids, apps = {item.id for item in items if not item.problem}, {item.app for item in items}
        incomplete = {item.app for item in items if item.problem} - {""}
        apps -= {"", *incomplete}
        for vms in poll(self._vms, interval_s=POLL_S):
            late = [vm for vm in vms if (vm["vm_id"] in ids or app_of(vm) in apps) and not is_back(vm)]
            yield {vm["spec"]["name"]: vm["reason"] or vm["phase"] for vm in late}
            if all(vm["phase"] in ENDED_PHASES or (app_of(vm) in incomplete and vm["spec"].get("depends_on")) for vm in late):
                return

    def _stranded(self) -> Mapping[str, str]:
        for status in poll(partial(self._api.fetch, GET_STATUS), timeout_s=QUORUM_WAIT_S, interval_s=POLL_S):
            if status["state"]["has_quorum"] or not self._needs_quorum:
                break
        else:
            raise QuorumError(
                "cannot recover VMs without a quorum",
                hint="start the voters, or if they are lost for good, first run: formation cluster recover",
            )
        if "stranded_vms" not in status:
            raise ConflictError("--all needs version 0.3.0 on this node", hint="upgrade it, or run formation vm recover VM")
        return dict(status["stranded_vms"])

    def _vms(self) -> list[ShownVm]:
        return [vm for vm in self._api.fetch(LIST_VMS) if vm["owner"] == self._signer.account_id]

    def _own_volumes(self) -> list[Volume]:
        return [volume for volume in self._volumes.list() if volume.owner == self._signer.account_id]

    def _disks_of(self, vm_id: str) -> list[Volume]:
        return [volume for volume in self._own_volumes() if holder_id(volume.record) == vm_id and volume.state == "attached"]

    def _point_of(self, vm: ShownVm) -> Source | None:
        """A move leaves a point even of a VM without data, which must not then depend on that point."""
        try:
            return Resolver(self._api, vm["owner"]).start_point(vm)
        except ConflictError:
            if vm["spec"]["volumes"] or _keeps_root_disk(vm):
                raise
            return None

    def _with_copy(self, item: Stranded) -> Stranded:
        """Add the time of its oldest copy. Raises ConflictError if it may have data that no reachable node holds."""
        has_uncopied_data, point_times_ms = False, []
        if item.kind == "volume":
            volumes = [self._volumes.get(item.id)]
        else:
            vm, volumes = self._api.fetch(GET_VM, item.id), self._disks_of(item.id)
            if source := self._point_of(vm):
                point_times_ms = [source[1]["taken_ms"]]
                volumes = [volume for volume in volumes if _set_of(volume) != item.id]
            else:
                has_uncopied_data = _keeps_root_disk(vm) or _has_untracked_volumes(vm)
        copies = [volume.record["copy"] if volume.is_named else None for volume in volumes]
        live = {node["name"] for node in self._api.fetch(LIST_NODES) if node["live"]}
        times_ms = [copy["taken_ms"] for copy in copies if copy and live.intersection(copy["holders"])]
        if has_uncopied_data or len(times_ms) < len(volumes):
            raise ConflictError(
                "no reachable node has a copy of its data",
                hint=f"start {item.node}, restore a backup, or give the data up: "
                f"formation {item.kind} recover {item.name} --empty",
            )
        return replace(item, taken_ms=min((*times_ms, *point_times_ms), default=0))

    def _recover(self, item: Stranded) -> Stranded:
        """The plan may have waited for an answer, while its node has returned or its VM has failed over."""
        if item.kind == "volume":
            if not (volume := self._volumes.get(item.id)).record["is_node_up"]:
                self._volumes.recover(item.id, self._volumes.recovery_node(volume))
        elif item.id in self._stranded():
            item = self._with_copy(item)
            self._recover_vm(self._api.fetch(GET_VM, item.id))
        return item

    def _recover_vm(self, vm: ShownVm) -> None:
        # A volume that is newer in the VM than the VM's point comes from the copy that an earlier VM made.
        inherited = [volume for volume in self._disks_of(vm["vm_id"]) if _set_of(volume) not in ("", vm["vm_id"])]
        event: VmRecovered | VmRecoveredFromPoint
        if source := self._point_of(vm):
            event = prepare_recovery(self._api, vm, source, self._signer.key)
        else:
            fitting = fitting_nodes(self._api, vm)
            event = VmRecovered(node_id=fitting[0] if inherited else "")
        for volume in inherited:
            self._volumes.recover(volume.id, event.node_id)
        sign_and_submit(self._api, self._signer, network_id_of(self._api), event, vm["vm_id"])
        for each in (vm, *(other for other in self._vms() if other["spec"].get("runs_in_id") == vm["vm_id"])):
            check_has_image(each)


def _attempt(step: Callable[[Stranded], Stranded], item: Stranded) -> Stranded:
    try:
        return step(item)
    except (ConflictError, DeniedError, NotFoundError, UnavailableError) as error:
        return replace(item, problem=error.message, hint=error.hint)


def _set_of(volume: Volume) -> str:
    return copy["set_id"] if (copy := volume.record["copy"]) else ""


def _keeps_root_disk(vm: ShownVm) -> bool:
    """Whether a VM's root disk is data: neither an update, a run nor a failover would replace it with an empty one."""
    spec = vm["spec"]
    if spec.get("app") or spec.get("job") or spec.get("scaling"):
        return bool(spec.get("snapshots"))
    return not spec["failover_s"] or spec["desired"] != "running" or copy_count(vm) > 0


def _has_untracked_volumes(vm: ShownVm) -> bool:
    """If a recovered cluster lacks a VM's placement, it cannot tell whether the VM has written to its volumes."""
    fence = tuple(recovery["fence"]) if (recovery := vm["spec"].get("recovery")) else ()
    return bool(vm["spec"]["volumes"]) and not vm["placement"] and fence == UNKNOWN_PLACEMENT.fence


def is_back(vm: ShownVm) -> bool:
    """Whether a VM is as its owner wants it."""
    if vm["spec"]["desired"] != "running" or vm["phase"] == "standby":
        return True
    if vm["spec"].get("job"):
        return vm["phase"] in ("running", "stopped", "failed")
    if vm["phase"] == "stopped":
        return vm["status"].get("exit_status") == 0
    return vm["phase"] == "running" and (vm["serving"] or not is_failing(vm["phase"], vm["reason"]))
