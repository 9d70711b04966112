"""Reads a point's objects for a live restore: from this node's store, and what that lacks from the copy holders.

`needs` makes the state keep the point meanwhile.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from formation.backup.objects import object_id
from formation.backup.store import ObjectStore
from formation.core.codec import decode, encode
from formation.core.errors import FormationError, HostError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer
from formation.vmm.dependencies import node_name
from formation.vmm.disks.live_restore.blocks import Read
from formation.vmm.disks.live_restore.service import LiveRestores, Source

KIND = "point"


def source_of(set_id: str, root: bytes) -> Source:
    """Describe a point in the cluster."""
    return Source(KIND, encode((set_id, root)))


def needed_roots(live: LiveRestores, set_id: str) -> set[bytes]:
    """Return the trees of a set from which disks are being filled."""
    return {root for each, root in map(_parse, live.sources(KIND)) if each == set_id}


class PointSource:
    """What it fetches goes only into the disk, so a node without the point needs no space for it."""

    def __init__(self, context: CopyContext, stores: Stores, transfer: Transfer) -> None:
        self._context, self._stores, self._transfer = context, stores, transfer
        self._last_helpful = ""
        """Asked first, so that a stalled holder does not delay every read."""
        context.live.add_source(KIND, self._open)

    @asynccontextmanager
    async def _open(self, parameters: bytes) -> AsyncIterator[Read]:
        yield partial(self.read, *_parse(parameters))

    async def read(self, set_id: str, root: bytes, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Implement `Read`. Raises `UnavailableError` if one is missing, and a holder of the point could not be asked."""
        found = await trio.to_thread.run_sync(_read_stored, self._stores.open(set_id), ids) if self._stores.has(set_id) else {}
        backups = self._context.state.view.backup_set(set_id)
        points = () if backups is None else backups.points
        own = {one for point in points if point.root == root for one in point.holders}
        # The holders of other points have the objects that those share with this one.
        holders = {one for point in points for one in point.holders} - {self._context.node_id}
        failures = []
        for holder in sorted(holders, key=lambda one: (one not in own, one != self._last_helpful, one)):
            if not (rest := [one for one in ids if one not in found]):
                break
            try:
                found |= await self._read_from(NodeId(holder), set_id, rest)
            except FormationError as exc:
                if holder in own:
                    failures.append(f"copy holder {node_name(self._context.state.view, holder)}: {exc.message}")
        if failures and not all(one in found for one in ids):
            raise UnavailableError(failures[0], hint="bring that node back")
        return found

    async def _read_from(self, holder: NodeId, set_id: str, ids: list[bytes]) -> dict[bytes, bytes]:
        received: dict[bytes, bytes] = {}

        async def receive(wanted: bytes, data: bytes) -> None:
            received[wanted] = data

        if not self._context.is_live(holder):
            raise UnavailableError("it is unreachable")
        await self._transfer.read(holder, set_id, ids, receive, is_urgent=True)
        intact = await trio.to_thread.run_sync(lambda: {key: data for key, data in received.items() if object_id(data) == key})
        if intact:
            self._last_helpful = holder
        return intact


def _parse(parameters: bytes) -> tuple[str, bytes]:
    return decode(parameters, tuple[str, bytes])


def _read_stored(store: ObjectStore, ids: Collection[bytes]) -> dict[bytes, bytes]:
    found = {}
    for one in filter(store.has, ids):
        with suppress(NotFoundError, HostError):
            found[one] = store.get(one)
    return found
