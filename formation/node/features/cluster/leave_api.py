"""`POST /v1/leave`: end this node's membership. `formation cluster leave` drains the node and gives up its vote before."""

from __future__ import annotations

import msgspec

from formation.api.cluster import LEAVE_CLUSTER, LeavingNode
from formation.core.errors import ConflictError, UsageError
from formation.core.event.voters import NodeLeft
from formation.core.ids import NodeId, public_key_of_node
from formation.core.own_names import own_name
from formation.core.spec import Cordon
from formation.core.spec.containers import without_containers
from formation.core.units import format_names
from formation.node.http.route import API_HINT, ApiRoute, RouteRequest, check_admin, json_object, json_route
from formation.node.queries.local import LocalNode
from formation.node.queries.sole_backups import sole_backups
from formation.node.writes import write_final
from formation.vmm.disks.sets import DiskSets
from formation.vmm.service.explanations import Explanations

# VMs or disks named in one error.
_NAMED_COUNT_MAX = 10


class LeaveRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to leave the cluster."""

    dry_run: bool = False
    """Only check what draining the node and removing its vote cannot fix."""
    force: bool = False
    """With `dry_run`: check nothing, and only describe the node."""


class LeaveApi:
    """Handler for the leave route."""

    def __init__(self, local: LocalNode, why: Explanations, disk_sets: DiskSets) -> None:
        self._local = local
        self._why = why
        self._disk_sets = disk_sets

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(LEAVE_CLUSTER, self.post_leave, body=LeaveRequest),)

    async def post_leave(self, request: RouteRequest) -> LeavingNode:
        """End this node's membership, and wait until that is final. Idempotent. Returns the node's role and paths.

        Raises:
          DeniedError: the caller is not an admin.
          ConflictError: the node votes, or has VMs or retained disks; or some member is too old.
          QuorumError: the request was stored but did not become final in time.
        """
        check_admin(request, "make this node leave the cluster")
        try:
            body = msgspec.convert(json_object(request.body), LeaveRequest)
        except (msgspec.ValidationError, UnicodeError) as exc:
            raise UsageError(f"invalid request: {exc}", hint=API_HINT) from exc
        local, settings = self._local, self._local.settings
        if not (body.dry_run and body.force):
            await self._check_possible()
        if not body.dry_run:
            await self._leave()
        return {
            "node_id": local.node_id,
            "name": settings.name,
            "cluster": local.manifest.name,
            "is_voter": local.state.status().is_voter,
            "may_write": local.state.status().may_write,
            "sole_images": sorted({image.name for image in local.state.view.images() if image.holders == (local.node_id,)}),
            "sole_backups": sole_backups(local.state.view, local.node_id, is_live=local.liveness.is_live),
            "data_dir": str(settings.data_dir),
            "manifest": str(settings.manifest),
            "network_key": str(settings.network_key or ""),
        }

    async def _check_possible(self) -> None:
        local, view = self._local, self._local.state.view
        status = local.state.status()
        if view.voter_ids() == (local.node_id,):
            raise ConflictError(
                "the last voter cannot leave",
                hint="first add another with formation voter add NAME; formation cluster leave --force abandons the cluster",
            )
        if status.may_write and not status.has_quorum:
            raise ConflictError(
                "the cluster has no quorum, so it cannot take over this node's VMs and vote",
                hint="restart the offline voters (formation status); --force leaves without telling the cluster",
            )
        if status.may_write:
            try:
                view.check_known(NodeLeft)
            except ConflictError as exc:
                hint = "upgrade them, or have a voter's operator replace or dismiss this node; then run the command again"
                raise ConflictError(exc.message.replace(NodeLeft.verb, "leaving"), hint=hint) from exc
        hosts = (
            node for node in view.nodes() if node.hypervisor and node.cordon is Cordon.OPEN and node.node_id != local.node_id
        )
        if not any(local.liveness.is_live(NodeId(node.node_id)) for node in hosts):
            self._check_no_vms(
                hint="no other node accepts VMs: start or uncordon one, or save (formation disk export) and delete them"
            )
        stored = (one for one in view.volumes() if one.node_id == local.node_id and not (one.taken_ms or one.is_removed))
        if volume_names := [local.own_volume(one.name, one.owner) for one in stored]:
            raise ConflictError(
                f"this node has the data of named volumes: {format_names(volume_names, count_max=_NAMED_COUNT_MAX)}",
                hint="their owner can attach each to a VM here, which takes it along, or use formation volume recover",
            )
        if sets := await self._disk_sets.list():
            names = format_names(
                (f"{one.id} ({own_name(one.name)})" if one.name else one.id for one in sets), count_max=_NAMED_COUNT_MAX
            )
            raise ConflictError(
                f"this node keeps retained disks, which the cluster could no longer reach: {names}",
                hint="save each with formation disk export, then formation disk remove; --force keeps them on this machine",
            )

    def _check_no_vms(self, *, hint: str) -> None:
        local = self._local
        names = [
            vm.spec.name
            for vm in without_containers(local.state.view.vms())
            if (vm.placement is not None and vm.placement.node_id == local.node_id) or self._why.stay_reason(vm.vm_id)
        ]
        if names:
            listed = format_names(map(own_name, names), count_max=_NAMED_COUNT_MAX)
            raise ConflictError(f"these VMs would be stranded on this node: {listed}", hint=hint)

    async def _leave(self) -> None:
        local = self._local
        self._check_no_vms(hint="move them with formation drain, or save (formation disk export) and delete them")
        if local.state.status().is_voter:
            raise ConflictError("this node still votes", hint=f"formation voter remove {local.settings.name}")
        if local.state.replica.state.may_write(public_key_of_node(local.node_id)):
            await write_final(local, NodeLeft(), local.node_id)
