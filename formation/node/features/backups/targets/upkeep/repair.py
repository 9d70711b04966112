"""Completes damaged backups from the cluster's points and from the account's other targets.

A node that has one of an account's targets may read from another node's on `/formation/backup-repair/1`. The request is
`ObjectRequest`, and the response is a CBOR array of those objects that are there. All of them are encrypted for the owner.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Annotated

import msgspec
import trio

from formation.backup.objects import OBJECT_SIZE_MAX_BYTES, object_id
from formation.backup.target.history import BackupName
from formation.backup.target.packs import Packs
from formation.backup.target.repository import Repository
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId, check_label
from formation.core.model.copies import ObjectId
from formation.node.features.backups.access import target_nodes
from formation.node.features.backups.peer_jobs import request_job, serve_jobs
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.entry import Entry
from formation.node.features.backups.targets.sources import Sources
from formation.node.features.backups.targets.upkeep.library_repair import LibraryRepairs
from formation.node.features.backups.targets.upkeep.visit import Visit
from formation.node.queries.local import LocalNode

PROTOCOL = "/formation/backup-repair/1"
# One pack.
BATCH_COUNT = 64
RESPONSE_SIZE_MAX_BYTES = (BATCH_COUNT + 1) * OBJECT_SIZE_MAX_BYTES
# The first request also reads the heads of all packs. The next repair continues with that.
REQUEST_TIMEOUT_S = 900.0

_Donor = Callable[[Sequence[bytes]], Awaitable[Sequence[bytes]]]


class ObjectRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks for objects of an app's backups at a target."""

    account: str
    target: str
    app: str
    ids: Annotated[tuple[ObjectId, ...], msgspec.Meta(max_length=BATCH_COUNT)]


class Repairs:
    """Both sides of the protocol. `find_entry` takes an account and the name of a target on this node."""

    def __init__(self, local: LocalNode, sources: Sources, find_entry: Callable[[str, str], Entry]) -> None:
        self._local = local
        self._sources = sources
        self._find_entry = find_entry
        self.libraries = LibraryRepairs(local, find_entry)
        serve_jobs(local, PROTOCOL, self._serve)

    async def repair(self, visit: Visit, repository: Repository, damaged: Sequence[BackupName]) -> None:
        """Send what can be found of the parts that these backups of one app lack."""
        target, ledger, packs = visit.target, repository.ledger, repository.packs
        visit.report("repairing")
        others: list[_Donor] = [
            partial(self._from_target, NodeId(node_id), ObjectRequest(target.account, name, damaged[0].app, ()))
            for node_id, name in target_nodes(self._local, target.account)
            if (node_id, name) != (self._local.node_id, target.name)
        ]
        search = _Search(visit, packs)

        async def from_index(ids: Sequence[bytes]) -> Sequence[bytes]:
            return await visit.run(packs.index.rescued_pages, ids)

        for name in reversed(damaged):
            if (summary := await visit.run(ledger.summary, name)) is None:
                continue
            for root in sorted(summary.roots):
                sets = [set_id for set_id, roots in summary.sets.items() if root in roots]
                await search.complete(root, [from_index, *(partial(self._from_cluster, set_id) for set_id in sets), *others])
        await visit.run(packs.flush)
        for name in damaged:
            await visit.run(repository.restore_record, name)

    async def _from_cluster(self, set_id: str, ids: Sequence[bytes]) -> Sequence[bytes]:
        if self._local.state.view.backup_set(set_id) is None:
            return []
        try:
            return list((await self._sources.objects(set_id, ids)).values())
        except NotFoundError:
            if len(ids) == 1:
                return []
        # The cluster may have some of them, and another target the rest.
        found: list[bytes] = []
        for key in ids:
            found += await self._from_cluster(set_id, [key])
        return found

    async def _from_target(self, node_id: NodeId, template: ObjectRequest, ids: Sequence[bytes]) -> Sequence[bytes]:
        local, request = self._local, msgspec.structs.replace(template, ids=tuple(ids))
        error = UnavailableError(f"target {request.target} is unreachable", hint="formation backup target list")
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            if node_id == local.node_id:
                return await self._read(request)
            if local.is_live_member(node_id):
                response = await request_job(
                    local, node_id, PROTOCOL, encode(request), size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=error
                )
                return decode(response, tuple[bytes, ...])
        raise error

    async def _serve(self, caller: NodeId, raw: bytes) -> bytes:
        request = decode(raw, ObjectRequest)
        if not self._local.state.view.may_write(caller) or caller not in dict(target_nodes(self._local, request.account)):
            raise DeniedError("the cluster does not know this target", hint="run formation backup target add again")
        return encode(await self._read(request))

    async def _read(self, request: ObjectRequest) -> list[bytes]:
        """Use a separate index, because two targets that repair each other would wait for each other's turn for ever."""
        entry, app = self._find_entry(request.account, request.target), check_label(request.app, what="app")
        target = entry.target
        if app not in target.health and app not in target.apps:
            return []
        with entry.unchanged():
            async with entry.lending:
                with closing(Connection(target.access)) as connection:
                    async with connection.packs(app, target.key.writer, entry.cache / "lent") as packs:
                        return list((await connection.run(packs.read, request.ids)).values())


class _Search:
    """Remembers the donors that have failed and the objects that none has, because backups share most of their damage."""

    def __init__(self, visit: Visit, packs: Packs) -> None:
        self._visit, self._packs = visit, packs
        self._failed: set[_Donor] = set()
        self._lost: set[bytes] = set()

    async def complete(self, root: bytes, donors: Sequence[_Donor]) -> None:
        """Add a tree's missing objects, until a whole batch of them is lost."""
        batches = self._packs.missing(root, BATCH_COUNT)
        while wanted := set(await self._visit.run(lambda: next(batches, []))) - self._lost:
            for donor in donors:
                for data in await self._request(donor, wanted):
                    if (key := object_id(data)) in wanted:
                        await self._visit.run(self._packs.add, key, data)
                        wanted.remove(key)
            self._lost |= wanted

    async def _request(self, donor: _Donor, ids: set[bytes]) -> Sequence[bytes]:
        try:
            return await donor(sorted(ids)) if ids and donor not in self._failed else []
        except FormationError:
            self._failed.add(donor)
            return []
