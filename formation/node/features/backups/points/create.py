"""Takes points of a VM or of an app on request, through any node.

Nodes before 0.4.0 use the job on `/formation/backup/1`, which takes the owner's permit and returns the point's `PointRef`.
"""

from __future__ import annotations

from functools import partial

import msgspec

from formation.api.backups import TAKE_POINT, TakenPoint, TakenPointLine
from formation.api.points import TAKE_APP_POINTS, TakenPoints, TakenPointsLine
from formation.backup.target.entries import APP_VERB
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.node.features.backups.access import CREATE_VERB, check_permit
from formation.node.features.backups.capture.coordinator import (
    Assignment,
    flush_writers,
    node_of,
    older_node_result,
    run_together,
    takes_tasks,
    warnings_of,
    with_retries,
)
from formation.node.features.backups.capture.messages import Result, Task
from formation.node.features.backups.capture.worker import serve_tasks
from formation.node.features.backups.peer_jobs import request_job, serve_jobs, with_heartbeat
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, job_route, parse_body
from formation.node.proxy.permit import parse_permit
from formation.node.queries.local import LocalNode
from formation.p2p.wire.rpc import ERROR_SIZE_MAX_BYTES
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets

PROTOCOL = "/formation/backup/1"
RESPONSE_SIZE_MAX_BYTES = ERROR_SIZE_MAX_BYTES + 16


class PointsWanted(msgspec.Struct, frozen=True):
    """The VMs of an app of which to take points."""

    vm_ids: tuple[str, ...]


class PointRequests:
    """Serves requests for a point from the HTTP API and from other nodes."""

    def __init__(self, local: LocalNode, copies: Copies, disk_sets: DiskSets) -> None:
        self._local = local
        self._copies = copies
        self._disk_sets = disk_sets

    def serve(self) -> None:
        """Register the peer protocols."""
        serve_tasks(self._local, self._copies, self._disk_sets)
        serve_jobs(self._local, PROTOCOL, self._serve)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (job_route(TAKE_POINT, self.post_point), job_route(TAKE_APP_POINTS, self.post_app_points, body=PointsWanted))

    async def post_point(self, request: RouteRequest) -> Job[TakenPointLine]:
        """Take a point of the VM with this id. The last line's `result` identifies it. Requires a `backup.create` permit.

        Raises:
          NotFoundError: there is no such VM.
          DeniedError: the permit is missing, or is not the owner's.
          ConflictError: the VM has no disks.
        """
        vm = self._authorize(request.permit, request.path["id"], caller=request.account_id)
        node_id, subject = node_of(self._local, vm.vm_id), enclosing_vm_id(vm)

        async def take() -> Result:
            if not takes_tasks(self._local, node_id):
                point = await self._request(NodeId(node_id), vm, request.permit)
                return older_node_result(self._local, node_id, point.number)
            task = Task(kind="single point", owner=vm.owner, subject=subject, permit=request.permit)
            return (await run_together(self._local, self._copies, self._disk_sets, [Assignment(node_id, task)]))[subject]

        async def job(send: SendLine[TakenPointLine]) -> None:
            result = await with_heartbeat(take, lambda: send(self._progress(subject)))
            # The caller names the point next, through this node.
            await self._local.state.catch_up()
            taken = TakenPoint(set_id=vm.vm_id, number=result.point_number)
            if result.warning:
                taken["warnings"] = list(warnings_of(self._local, {vm.vm_id: result}))
            await send({"result": taken})

        return Job(job)

    async def post_app_points(self, request: RouteRequest) -> Job[TakenPointsLine]:
        """Take points of some of an app's VMs, all at one moment. Requires a `backup.app` permit.

        Raises:
          DeniedError: the permit is missing.
          NotFoundError: one of the VMs is not the account's.
          UsageError: the body is invalid.
        """
        local, app, permit = self._local, request.path["name"], request.permit
        owner = check_permit(local, permit, verb=APP_VERB, object_id=app, caller=request.account_id).account_id
        wanted = {vm_id: local.state.view.vm(vm_id) for vm_id in parse_body(request.body, PointsWanted).vm_ids}
        subjects = {vm_id: enclosing_vm_id(vm) for vm_id, vm in wanted.items() if vm and local.state.view.owner(vm_id) == owner}
        vm_ids = sorted(set(subjects.values()))
        if len(subjects) < len(wanted):
            raise NotFoundError("one of the VMs does not exist, or belongs to another account", hint="formation vm list")

        async def take() -> TakenPoints:
            warnings = await flush_writers(local, self._copies, self._disk_sets, owner, app, permit)
            tasks = [
                Task(kind="point" if len(vm_ids) > 1 else "single point", owner=owner, subject=vm_id, permit=permit)
                for vm_id in vm_ids
            ]
            results = await run_together(
                local, self._copies, self._disk_sets, [Assignment(node_of(local, task.subject), task) for task in tasks]
            )
            await local.state.catch_up()
            numbers = {vm_id: results[subject].point_number for vm_id, subject in subjects.items()}
            taken: TakenPoints = {"numbers": numbers, "warnings": [*warnings, *warnings_of(local, results)]}
            if any(result.lacks_state for result in results.values()):
                taken["lacks_state"] = True
            return taken

        async def job(send: SendLine[TakenPointsLine]) -> None:
            await send({"result": await with_heartbeat(partial(with_retries, take), lambda: send({"activity": "copying"}))})

        return Job(job)

    def _progress(self, vm_id: str) -> TakenPointLine:
        vm = self._local.state.view.vm(vm_id)
        copy = None if vm is None else vm.status.copy
        if copy is None or not copy.activity:
            return {"activity": "copying"}
        return {"activity": copy.activity, "done_bytes": copy.done_bytes, "total_bytes": copy.total_bytes}

    def _authorize(self, raw: bytes, vm_id: str, *, caller: str = "") -> VmRecord:
        vm = self._local.state.view.vm(vm_id)
        if vm is None:
            raise NotFoundError(f"no VM has the id {vm_id[:40]!r}", hint="formation vm list")
        if check_permit(self._local, raw, verb=CREATE_VERB, object_id=vm_id, caller=caller).account_id != vm.owner:
            raise DeniedError(
                f"cannot back up {own_name(vm.spec.name)}: it belongs to another account", hint="use the owner's account"
            )
        return vm

    async def _request(self, node_id: NodeId, vm: VmRecord, permit: bytes) -> PointRef:
        error = UnavailableError(
            f"cannot back up {own_name(vm.spec.name)}: "
            f"its node {self._local.node_name(node_id)} is unreachable or runs an older version",
            hint=f"formation backup list {vm.spec.name} shows the points that exist",
        )
        payload = await request_job(
            self._local, node_id, PROTOCOL, permit, size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=error
        )
        return decode(payload, PointRef)

    async def _serve(self, _: NodeId, raw: bytes) -> bytes:
        vm_id = parse_permit(raw).intent.object_id
        await self._local.state.checked(lambda: self._authorize(raw, vm_id))
        return encode(await self._copies.copier.copy_now(vm_id))
