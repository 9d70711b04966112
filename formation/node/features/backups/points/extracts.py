"""Extracts services from the points of app VMs, on this node or on one that has their keys.

A client before version 0.4.0 takes a service's point for that of a VM, and compares what it reads with the listed root. So it
gets extracts in every response. A later client makes the extract itself where no node can.

The job on `/formation/backup-extract/1` returns an `_Answer`. A member gets the root object only with the owner's permit.
"""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from functools import partial

import msgspec
import trio

from formation.api.backups import ShownBackups
from formation.backup.extract import Extract, extract_service
from formation.backup.objects import OBJECT_SIZE_MAX_BYTES, object_id
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import ObjectId, Point
from formation.node.features.backups.access import find_set, is_read_permitted
from formation.node.features.backups.peer_jobs import request_job, serve_jobs
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies

PROTOCOL = "/formation/backup-extract/1"
RESPONSE_SIZE_MAX_BYTES = OBJECT_SIZE_MAX_BYTES + 1024
# The points of several large apps. An entry takes about 300 bytes.
KNOWN_COUNT_MAX = 8192
# A list must arrive before its client gives up. The next one continues with the older points.
LIST_S_MAX = 5.0


class _Answer(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    root: ObjectId
    extract: Extract | None


class Extracts:
    """Makes extracts, and remembers their roots."""

    def __init__(self, local: LocalNode, copies: Copies) -> None:
        self._local, self._copies = local, copies
        self._known: dict[tuple[str, bytes], bytes] = {}
        """The root of an extract, by the container's id and the point's root."""

    def serve(self) -> None:
        """Register the peer protocol."""
        serve_jobs(self._local, PROTOCOL, self._serve)

    async def find(self, vm_id: str, point: Point, permit: bytes = b"") -> Extract | None:
        """Return a container's part of a point; None for any other id, or if no reachable node can read the point."""
        extract = await self._make(vm_id, point)
        if (answer := _Answer(extract.root, extract) if extract else await self._request(vm_id, point, permit)) is None:
            return None
        self._known[vm_id, point.root] = answer.root
        if len(self._known) > KNOWN_COUNT_MAX:
            del self._known[next(iter(self._known))]
        return answer.extract

    async def _request(self, vm_id: str, point: Point, permit: bytes) -> _Answer | None:
        local, request = self._local, encode((vm_id, point.number, permit))
        if (service := local.state.view.service_backups(vm_id)) is None:
            return None
        placement, error = local.state.view.claim(service.backups.set_id), UnavailableError("the node is unreachable")
        for node_id in map(NodeId, dict.fromkeys((placement.node_id if placement else point.runner, *point.holders))):
            if node_id != local.node_id and local.is_live_member(node_id):
                with suppress(FormationError):
                    response = await request_job(
                        local, node_id, PROTOCOL, request, size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=error
                    )
                    return decode(response, _Answer)
        return None

    async def _serve(self, caller: NodeId, request: bytes) -> bytes:
        if not self._local.state.view.may_write(caller):
            raise DeniedError("the caller is not a member")
        vm_id, number, permit = decode(request, tuple[str, int, bytes])
        backups = find_set(self._local, vm_id)
        if (point := backups.point(number)) is None or (extract := await self._make(vm_id, point)) is None:
            raise NotFoundError("this node cannot read the point")
        may_read = is_read_permitted(self._local, caller, backups.set_id, permit)
        return encode(_Answer(extract.root, extract if may_read else None))

    async def _make(self, vm_id: str, point: Point) -> Extract | None:
        service = self._local.state.view.service_backups(vm_id)
        saved = None if service is None else service.in_point(point.number)
        if service is None or saved is None or (keyring := await self._copies.keys.local(service.backups.set_id)) is None:
            return None
        try:
            data = await self._root_data(service.backups.set_id, point)
            return await trio.to_thread.run_sync(partial(extract_service, data, keyring, name=saved.name, image=saved.image))
        except FormationError:
            return None

    async def put_into(self, rows: list[ShownBackups]) -> None:
        """Give the points of services the roots of their extracts, the newest first."""
        view = self._local.state.view
        points = []
        for row in rows:
            backups = view.backup_set(row["app_vm_id"]) if "app_vm_id" in row else None
            if backups is None:
                continue
            for shown in row["points"]:
                point = backups.point(shown["number"])
                if point is not None:
                    points.append((row["set_id"], shown, point))
        with trio.move_on_after(LIST_S_MAX):
            for vm_id, _, point in sorted(points, key=lambda each: -each[2].recorded_ms):
                if (vm_id, point.root) not in self._known:
                    await self.find(vm_id, point)
        for vm_id, shown, point in points:
            shown["root"] = b64encode(self._known.get((vm_id, point.root), point.root)).decode()

    async def _root_data(self, set_id: str, point: Point) -> bytes:
        with suppress(NotFoundError):
            async with self._copies.stores.pin(set_id, point.root):
                return await trio.to_thread.run_sync(self._copies.stores.open(set_id).get, point.root)
        received: dict[bytes, bytes] = {}

        async def receive(_: bytes, data: bytes) -> None:
            received[object_id(data)] = data

        for holder in point.holders:
            if holder != self._local.node_id and self._local.is_live_member(holder):
                with suppress(FormationError):
                    await self._copies.transfer.read(NodeId(holder), set_id, [point.root], receive)
            if point.root in received:
                return received[point.root]
        raise NotFoundError(f"no reachable node holds point {point.number}", hint="formation node list")
