"""Extracts services from the points of app VMs, as far as this node has their keys.

A client before version 0.4.0 takes a service's point for that of a VM, and compares what it reads with the listed root. So it
gets extracts in every response. A later client makes the extract itself where this node cannot.
"""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from functools import partial

import trio

from formation.api.backups import ShownBackups
from formation.backup.extract import Extract, extract_service
from formation.backup.objects import object_id
from formation.core.errors import FormationError, NotFoundError
from formation.core.ids import NodeId
from formation.core.model.copies import Point
from formation.node.queries.local import LocalNode
from formation.vmm.copies.service import Copies

# The points of several large apps. An entry takes about 300 bytes.
KNOWN_COUNT_MAX = 8192
# A list must arrive before its client gives up. The next one continues with the older points.
LIST_S_MAX = 5.0


class Extracts:
    """Makes extracts, and remembers their roots."""

    def __init__(self, local: LocalNode, copies: Copies) -> None:
        self._local, self._copies = local, copies
        self._known: dict[tuple[str, bytes], bytes] = {}
        """The root of an extract, by the container's id and the point's root."""

    async def find(self, vm_id: str, point: Point) -> Extract | None:
        """Return a container's part of a point; None for any other id, or if this node cannot read the point."""
        service = self._local.state.view.service_backups(vm_id)
        saved = None if service is None else service.in_point(point.number)
        if service is None or saved is None or (keyring := await self._copies.keys.local(service.backups.set_id)) is None:
            return None
        try:
            data = await self._root_data(service.backups.set_id, point)
            extract = await trio.to_thread.run_sync(partial(extract_service, data, keyring, name=saved.name, image=saved.image))
        except FormationError:
            return None
        self._known[vm_id, point.root] = extract.root
        if len(self._known) > KNOWN_COUNT_MAX:
            del self._known[next(iter(self._known))]
        return extract

    async def put_into(self, rows: list[ShownBackups]) -> None:
        """Give the points of services the roots of their extracts, the newest first."""
        view = self._local.state.view
        points = [
            (row["set_id"], shown, point)
            for row in rows
            if "app_vm_id" in row and (backups := view.backup_set(row["app_vm_id"]))
            for shown in row["points"]
            if (point := backups.point(shown["number"]))
        ]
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
