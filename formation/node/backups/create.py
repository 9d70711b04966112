"""Takes a point of a VM on request, through any node.

The job on `/formation/backup/1` takes the owner's permit, and returns the point's `PointRef`.
"""

from __future__ import annotations

from functools import partial

from formation.api.backups import TAKE_POINT, TakenPointLine
from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.spec import VmRecord
from formation.node.backups.access import CREATE_VERB, check_permit
from formation.node.backups.peer_jobs import request_job, serve_jobs, with_heartbeat
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, job_route
from formation.node.proxy.permit import parse_permit
from formation.node.queries.node import Handlers
from formation.p2p.wire.rpc import ERROR_SIZE_MAX_BYTES

PROTOCOL = "/formation/backup/1"
RESPONSE_SIZE_MAX_BYTES = ERROR_SIZE_MAX_BYTES + 16


class PointRequests(Handlers):
    """Serves requests for a point from the HTTP API and from other nodes."""

    def serve(self) -> None:
        """Register the peer protocol."""
        serve_jobs(self._reads, PROTOCOL, self._serve)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (job_route(TAKE_POINT, self.post_point),)

    async def post_point(self, request: RouteRequest) -> Job[TakenPointLine]:
        """Take a point of the VM with this id. The last line's `result` identifies it. Requires a `backup.create` permit.

        Raises:
          NotFoundError: there is no such VM.
          DeniedError: the permit is missing, or is not the owner's.
          ConflictError: the VM has no disks.
        """
        vm = self._authorize(request.permit, request.path["id"], caller=request.account_id)
        claim = self._reads.state.view.claim(vm.vm_id)
        if claim is None:
            raise ConflictError(
                f"cannot back up {vm.spec.name}: it is not placed on a node, so it has no disks",
                hint=f"formation vm show {vm.spec.name}",
            )

        async def job(send: SendLine[TakenPointLine]) -> None:
            if claim.node_id == self._reads.node_id:
                work = partial(self._reads.vmm.copies.copier.copy_now, vm.vm_id)
            else:
                work = partial(self._request, NodeId(claim.node_id), vm, request.permit)
            point = await with_heartbeat(work, lambda: send(self._progress(vm.vm_id)))
            # The caller names the point next, through this node.
            await self._reads.state.catch_up()
            await send({"result": {"set_id": point.set_id, "number": point.number}})

        return Job(job)

    def _progress(self, vm_id: str) -> TakenPointLine:
        vm = self._reads.state.view.vm(vm_id)
        copy = None if vm is None else vm.status.copy
        if copy is None or not copy.activity:
            return {"activity": "copying"}
        return {"activity": copy.activity, "done_bytes": copy.done_bytes, "total_bytes": copy.total_bytes}

    def _authorize(self, raw: bytes, vm_id: str, *, caller: str = "") -> VmRecord:
        vm = self._reads.state.view.vm(vm_id)
        if vm is None:
            raise NotFoundError(f"no VM has the id {vm_id[:40]!r}", hint="formation vm list")
        if check_permit(self._reads, raw, verb=CREATE_VERB, object_id=vm_id, caller=caller).account_id != vm.owner:
            raise DeniedError(f"cannot back up {vm.spec.name}: it belongs to another account", hint="use the owner's account")
        return vm

    async def _request(self, node_id: NodeId, vm: VmRecord, permit: bytes) -> PointRef:
        error = UnavailableError(
            f"cannot back up {vm.spec.name}: its node {self._reads.node_name(node_id)} is unreachable or runs an older version",
            hint=f"formation backup list {vm.spec.name} shows the points that exist",
        )
        payload = await request_job(
            self._reads, node_id, PROTOCOL, permit, size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=error
        )
        return decode(payload, PointRef)

    async def _serve(self, _: NodeId, raw: bytes) -> bytes:
        vm_id = parse_permit(raw).intent.object_id
        await self._reads.state.checked(lambda: self._authorize(raw, vm_id))
        return encode(await self._reads.vmm.copies.copier.copy_now(vm_id))
