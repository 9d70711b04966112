"""Retained disks across the cluster: list, export and remove them through any node. None of it needs a quorum.

An export or a removal carries a *permit*: an intent of verb `disk.export` or `disk.remove`, whose object is the retained set
or, to export a stopped VM, the VM. Its body names the node that has the disks, and that node checks it. On that node's own
socket its operator can export without a permit, and remove without one by saying so.

`/formation/disks/1` is a request that returns a node's sets. On `/formation/disk/1` the caller sends a frame with a permit and
gets a response as to a request. For an export, frames with the archive follow, and an empty frame marks its end.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from functools import partial
from typing import Annotated

import msgspec
import structlog
import trio

from formation.api.disks import LIST_DISKS, REMOVE_DISKS, DiskList, RemovedDisks, RetainedDisks
from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, DecodeError, DeniedError, FormationError, UsageError
from formation.core.grants import Role
from formation.core.ids import NodeId, is_vm_id
from formation.core.intent import SignedIntent
from formation.node.checks.restriction import check_relay
from formation.node.http.route import (
    CLIENT_VERSION_HINT,
    ApiRoute,
    RouteRequest,
    RouteResponse,
    SendBytes,
    StreamedResponse,
    json_route,
)
from formation.node.proxy.permit import (
    OWNER_HINT,
    PERMIT_SIZE_MAX_BYTES,
    has_role,
    parse_permit,
    read_permit_body,
    verify_permit,
    workflow_of,
)
from formation.node.proxy.relay import open_stream
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, request_on, send_frame
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.vmm.disks.retained import UNKNOWN_VM, DiskSet, SizedDiskSet
from formation.vmm.disks.retention import NOT_IN_SPEC
from formation.vmm.disks.sets import EXPORT_CHUNK_SIZE_BYTES, DiskSets, LocatedDiskSet
from formation.vmm.disks.volumes import LEFT_BY_VOLUME

log = structlog.get_logger(__name__)

LIST_PROTOCOL = "/formation/disks/1"
WITH_SIZES = b"\1"
"""The request for `SizedDiskSet`s. Nodes before 0.3.0 ignore it, and send an empty one themselves."""
PROTOCOL = "/formation/disk/1"
EXPORT_VERB = "disk.export"
REMOVE_VERB = "disk.remove"
TAR = "application/x-tar"
# Sets in one node's response, the newest first; each usually takes 300 bytes.
LISTED_COUNT_MAX = 512
LIST_SIZE_MAX_BYTES = 1024 * 1024
# A node responds from a directory listing; a slower one is reported as unreachable.
LIST_TIMEOUT_S = 5.0
LIST_CONCURRENCY_MAX = 32
PERMIT_TIMEOUT_S = 10.0
# Deleting a large, fragmented file takes minutes on a hard disk. tar may read holes for as long without any output.
STALL_S_MAX = 600.0
# Each reads this node's disk at full speed.
STREAM_COUNT_MAX = 8
STREAM_PER_PEER_MAX = 2


class DiskPermit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A permit's body."""

    node: Annotated[str, msgspec.Meta(max_length=128)]
    """NodeId of the node that has the disks."""


class DiskRemoval(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to delete retained disks."""

    permit: str = ""
    """The signed permit, in base64url."""
    as_operator: bool = False
    """Delete the disks as this node's operator, regardless of their owner."""


class DiskApi:
    """Serves disk requests from the HTTP API and from other nodes."""

    def __init__(self, local: LocalNode, disk_sets: DiskSets) -> None:
        self._local = local
        self._disk_sets = disk_sets
        self._slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)

    def serve(self) -> None:
        """Register the peer protocols."""
        self._local.p2p.serve_requests(LIST_PROTOCOL, self._serve_list, request_size_max_bytes=1)
        self._local.p2p.serve_stream(PROTOCOL, self._serve, is_bulk=True)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_DISKS, self.get_disks, query=("orphans_of",)),
            ApiRoute("GET", "/v1/disks/{id}/export", self.get_export, answer=TAR, into_guest=True),
            json_route(REMOVE_DISKS, self.post_remove, body=DiskRemoval),
        )

    async def get_disks(self, request: RouteRequest) -> DiskList:
        """List the retained disks of all nodes. `unreachable` names the nodes that did not respond.

        With an account in `orphans_of`, only live nodes are asked, for that account's data whose records the cluster has lost.
        """
        account = request.query.get("orphans_of")
        local, limiter = self._local, trio.CapacityLimiter(LIST_CONCURRENCY_MAX)
        found: dict[str, tuple[DiskSet, ...] | None] = {local.node_id: await self._disk_sets.list()}

        async def query(node_id: NodeId) -> None:
            async with limiter:
                is_skipped = account is not None and not local.is_live_member(node_id)
                found[node_id] = None if is_skipped else await self._list_of(node_id)

        async with trio.open_nursery() as nursery:
            for node in local.state.view.nodes():
                if node.node_id != local.node_id and local.state.view.may_write(node.node_id):
                    nursery.start_soon(query, NodeId(node.node_id))
        rows: list[RetainedDisks] = []
        for node_id, sets in sorted(found.items()):
            visible = [one for one in sets or () if account is None or (one.owner == account and self._is_orphan(one))]
            rows += [msgspec.to_builtins(one) | {"node_id": node_id, "node": local.node_name(node_id)} for one in visible]
        return {"disks": rows, "unreachable": sorted(local.node_name(key) for key, sets in found.items() if sets is None)}

    def _is_orphan(self, disks: DiskSet) -> bool:
        # Until a cluster has been recovered, a volume leaves a file behind only when its owner gives that up.
        is_recovered = self._local.manifest.predecessor is not None
        return disks.reason in (UNKNOWN_VM, NOT_IN_SPEC) or (disks.reason == LEFT_BY_VOLUME and is_recovered)

    async def get_export(self, request: RouteRequest) -> RouteResponse:
        """Export a retained set, or the disks of the stopped VM with this id, as a sparse tar archive.

        Raises:
          NotFoundError: the node has no such disks.
          DeniedError: the permit is missing or does not allow the export.
          ConflictError: the VM is running.
          UnavailableError: the node that has the disks is unreachable.
        """
        if not request.permit and request.is_local:
            located = self._locate(request.path["id"])
        else:
            permit, node_id = _read_permit(request.permit, EXPORT_VERB, request.path["id"])
            if request.account_id not in ("", permit.account_id):
                # Otherwise the operator of a node that saw the permit could use it here with their own account.
                raise DeniedError("the permit was signed by another account", hint="sign the request with the same account")
            if node_id != self._local.node_id:
                return StreamedResponse(TAR, partial(_relay_archive, await self._pass_on(node_id, request.permit)))
            located = self._authorize(request.permit)
        self._disk_sets.check_idle(located)
        await self._disk_sets.await_complete(located)
        return StreamedResponse(TAR, partial(self._disk_sets.export, located))

    async def post_remove(self, request: RouteRequest) -> RemovedDisks:
        """Delete a retained set.

        Raises:
          UsageError: the body is invalid.
          NotFoundError: the node has no such set.
          DeniedError: there is no permit, or it does not allow this.
          ConflictError: a guest may be using the disks.
          UnavailableError: the node that has the disks is unreachable.
        """
        body, raw = read_permit_body(
            request, DiskRemoval, what="removal request", hint='{"permit": "…"} or {"as_operator": true}'
        )
        disk_id = request.path["id"]
        if body.as_operator:
            if not request.is_admin:
                raise DeniedError(
                    "only this node's operator may remove another account's disks", hint="run the command on the node's machine"
                )
            await self._remove(self._disk_sets.find(disk_id), by="the node's operator")
            return {"id": disk_id}
        permit, node_id = _read_permit(raw, REMOVE_VERB, disk_id)
        if node_id == self._local.node_id:
            await self._remove(self._authorize(raw), by=permit.account_id)
        else:
            await (await self._pass_on(node_id, raw)).aclose()
        return {"id": disk_id}

    def _locate(self, object_id: str) -> LocatedDiskSet:
        if not is_vm_id(object_id):
            return self._disk_sets.find(object_id)
        return self._disk_sets.of_vm(self._local.find_vm(object_id))

    def _authorize(self, raw: bytes) -> LocatedDiskSet:
        """Return the disks that a permit names, after checking that its signer may access them."""
        permit = verify_permit(self._local, raw)
        local, intent = self._local, permit.intent
        if intent.verb not in (EXPORT_VERB, REMOVE_VERB) or decode(intent.body, DiskPermit).node != local.node_id:
            raise DeniedError("the permit is not for this node's disks", hint="formation disk list shows where they are")
        located = self._locate(intent.object_id) if intent.verb == EXPORT_VERB else self._disk_sets.find(intent.object_id)
        origin, view = located.origin, local.state.view
        workflow, authority = workflow_of(local, permit), local.state.replica.state.authority
        if workflow is not None and not authority.may_remove_disk(workflow, located.id, origin.name):
            raise DeniedError(
                f"workflow {workflow.name} may not remove {located.id}", hint=f"formation disk remove {located.id}"
            )
        if view.vm(origin.vm_id) is not None:
            is_allowed = has_role(local, origin.vm_id, permit.account_id, Role.MANAGER)
        else:
            is_allowed = origin.owner == permit.account_id
        if (volume := self._disk_sets.volume_in(located.id)) and intent.verb == REMOVE_VERB:
            raise ConflictError(
                f"{located.id} is the named volume {self._local.own_volume(volume.name, volume.owner)}",
                hint=f"formation volume remove {volume.name}",
            )
        if not is_allowed:
            raise DeniedError(
                f"the disks of {origin.name or located.id} belong to another account",
                hint=f"use that account, or add --as-operator on the machine of {local.settings.name}",
            )
        return located

    async def _remove(self, located: LocatedDiskSet, *, by: str) -> None:
        await self._disk_sets.remove(located)
        log.info("disk.removed", disk_id=located.id, vm_id=located.origin.vm_id, by=by)

    # --- other nodes ---

    async def _list_of(self, node_id: NodeId) -> tuple[DiskSet, ...] | None:
        try:
            with trio.fail_after(LIST_TIMEOUT_S):
                raw = await self._local.p2p.request(
                    node_id, LIST_PROTOCOL, WITH_SIZES, response_size_max_bytes=LIST_SIZE_MAX_BYTES
                )
            with suppress(DecodeError):
                return decode(raw, tuple[SizedDiskSet, ...])[:LISTED_COUNT_MAX]
            return decode(raw, tuple[DiskSet, ...])[:LISTED_COUNT_MAX]
        except (FormationError, trio.TooSlowError) as exc:
            log.debug("disk.list_failed", node_id=node_id, reason=str(exc))
            return None

    async def _serve_list(self, _caller: NodeId, request: bytes) -> bytes:
        # The same kind of information as in the VM records, which every peer can read.
        sets = sorted(await self._disk_sets.list(), key=lambda one: -one.written_ms)[:LISTED_COUNT_MAX]
        return encode(sets if request == WITH_SIZES else msgspec.convert(msgspec.to_builtins(sets), list[DiskSet]))

    async def _pass_on(self, node_id: NodeId, permit: bytes) -> ByteStream:
        """Send the permit to a node, and return the stream once the node has accepted it."""
        problem = ", which has the disks, is unreachable or runs an older version"
        stream = await open_stream(
            self._local, node_id, PROTOCOL, problem=problem, hint="run this command on that node's machine"
        )
        try:
            await request_on(stream, permit, timeout_s=STALL_S_MAX)
        except BaseException:
            await stream.aclose()
            raise
        return stream

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        with self._slots.take(caller), trio.move_on_after(PERMIT_TIMEOUT_S) as waiting:
            try:
                permit = parse_permit(raw := await receive_frame(stream, size_max_bytes=PERMIT_SIZE_MAX_BYTES))
                located = await self._local.state.checked(lambda: self._authorize(raw))
                if permit.intent.verb == EXPORT_VERB:
                    vm, origin = self._local.state.view.vm(located.origin.vm_id), located.origin
                    only_on = origin.only_on if vm is None else vm.spec.only_on
                    check_relay(self._local, only_on, caller, name=origin.name or located.id)
                self._disk_sets.check_idle(located)
                waiting.deadline = trio.current_time() + STALL_S_MAX
                if permit.intent.verb == REMOVE_VERB:
                    await self._remove(located, by=permit.account_id)
                else:
                    await self._disk_sets.await_complete(located)
                    waiting.deadline = trio.current_time() + STALL_S_MAX
            except FormationError as exc:
                await stream.send_all(encode_error(exc))
                return
            await stream.send_all(encode_response(b""))

            async def send(data: bytes) -> None:
                await send_frame(stream, data)
                waiting.deadline = trio.current_time() + STALL_S_MAX

            if permit.intent.verb == EXPORT_VERB:
                await self._disk_sets.export(located, send)
                await send(b"")


def _read_permit(raw: bytes, verb: str, object_id: str) -> tuple[SignedIntent, NodeId]:
    """Parse a permit for this request, and return it with the id of the node that must verify it."""
    if not raw:
        raise DeniedError("the request needs the signature of the disks' owner", hint=OWNER_HINT)
    permit = parse_permit(raw)
    if (permit.intent.verb, permit.intent.object_id) != (verb, object_id):
        raise DeniedError(f"the permit does not allow {verb} on these disks", hint="sign a separate permit for each request")
    try:
        return permit, NodeId(decode(permit.intent.body, DiskPermit).node)
    except FormationError as exc:
        raise UsageError(f"invalid permit: {exc.message}", hint=CLIENT_VERSION_HINT) from exc


async def _relay_archive(stream: ByteStream, send: SendBytes) -> None:
    async with aclosing(stream):
        while True:
            with trio.fail_after(STALL_S_MAX):
                data = await receive_frame(stream, size_max_bytes=EXPORT_CHUNK_SIZE_BYTES)
            if not data:
                return
            await send(data)
