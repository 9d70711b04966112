"""Gets what a backup needs from whichever nodes have it: new points, their objects, and secrets.

A node that has one of an account's targets may request these on `/formation/backup-source/1`. It gets only what is encrypted
for the owner.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Literal

import msgspec
import trio

from formation.backup.objects import object_id
from formation.backup.parallel import map_in_threads
from formation.backup.store import ObjectStore
from formation.backup.target.entries import KEY_PREFIX, split_target_key
from formation.backup.target.record import SavedVolume
from formation.core.app import AppRecord, AppRelease, ServiceRelease
from formation.core.codec import decode, encode
from formation.core.crypto.sealed_box import seal_deterministically
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES
from formation.core.model.volume import VolumeRecord
from formation.node.backups.peer_jobs import request_job, serve_jobs
from formation.node.queries.node import NodeQueries
from formation.vmm.copies.stores import OnPut

PROTOCOL = "/formation/backup-source/1"
# A box for each of the owner's two keys.
RESPONSE_SIZE_MAX_BYTES = 2 * SECRETS_SIZE_MAX_BYTES + 4096
# The first or second node normally has the secrets.
QUERIED_COUNT_MAX = 32
# Enough for the first copy of a large volume. After that, the account's other apps get their turn.
POINT_TIMEOUT_S = 6 * 3600.0
SECRETS_TIMEOUT_S = 60.0
# A file's time and a point's come from clocks that may differ slightly.
STALE_AFTER_MS = 5000


class SourceRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Asks for a point of the VM with this id, or for the secrets with this digest."""

    kind: Literal["point", "secrets"]
    owner: str
    subject: str


def target_nodes(reads: NodeQueries, account: str) -> list[tuple[str, str]]:
    """Return the node id and the name of each of an account's targets."""
    values = reads.state.view.values(account)
    return [split_target_key(each.key) for each in values if each.key.startswith(KEY_PREFIX) and each.value is not None]


class Sources:
    """Both sides of the protocol."""

    def __init__(self, reads: NodeQueries) -> None:
        self._reads = reads
        serve_jobs(reads, PROTOCOL, self._serve)
        reads.vmm.copies.transfer.allow_readers(self._may_read)

    async def volumes(self, app: AppRecord, release: AppRelease, on_put: OnPut) -> tuple[SavedVolume, ...]:
        """Take points of an app's volumes. One that was never used, or that is unused and has no point, is left out.

        `on_put` gets the objects that this node stores for them meanwhile, which saves reading and verifying those again.
        """
        state, used = self._reads.state, {name for service in release.services for name in service.spec.named_volumes}
        volumes = [each for name in sorted({*used, *app.volumes}) if (each := state.view.volume(app.owner, name))]
        taken = {}
        for vm_id in sorted({volume.vm_id for volume in volumes if volume.taken_ms}):
            if (claim := state.view.claim(vm_id)) is None:
                raise ConflictError("one of its VMs is not placed on a node", hint=f"formation vm show {vm_id}")
            with self._reads.vmm.copies.stores.following(vm_id, on_put):
                response = await self._request(claim.node_id, SourceRequest("point", app.owner, vm_id), POINT_TIMEOUT_S)
            taken[vm_id] = PointRef(vm_id, decode(response, PointRef).number)
            if claim.node_id != self._reads.node_id:
                await state.catch_up()
        saved = []
        for volume in volumes:
            backups = state.view.backup_set(volume.vm_id) if volume.taken_ms else None
            is_new = backups is not None and volume.name in backups.newest_disks
            found = self._saved(volume, taken[volume.vm_id] if is_new else volume.point)
            is_stale = found is None or (not is_new and volume.written_ms > found.taken_ms + STALE_AFTER_MS)
            if is_stale and volume.name in used and (volume.disk_id or volume.taken_ms):
                raise ConflictError(
                    f"no point has the last writes to volume {volume.name}", hint="start the app, then try again"
                )
            saved += [found] if found else []
        return tuple(saved)

    def _saved(self, volume: VolumeRecord, ref: PointRef | None) -> SavedVolume | None:
        backups = None if ref is None else self._reads.state.view.backup_set(ref.set_id)
        if ref is None or backups is None or backups.owner != volume.owner or (point := backups.point(ref.number)) is None:
            return None
        return SavedVolume.of(volume, backups, point)

    async def secrets(self, owner: str, service: ServiceRelease) -> tuple[bytes, ...]:
        """Return a service's secrets, sealed to each of the owner's keys."""
        view, spec = self._reads.state.view, service.spec
        own = (vm.placement.node_id for vm in view.vms() if vm.placement and (vm.owner, vm.spec.app) == (owner, spec.app))
        nodes = (self._reads.node_id, *own, *(spec.only_on or (node.node_id for node in view.nodes())))
        for node_id in list(dict.fromkeys(nodes))[:QUERIED_COUNT_MAX]:
            with suppress(FormationError):
                response = await self._request(node_id, SourceRequest("secrets", owner, spec.secrets), SECRETS_TIMEOUT_S)
                return decode(response, tuple[bytes, ...])
        raise UnavailableError(f"no reachable node has the secrets of service {service.name}", hint="formation node list")

    async def objects(self, set_id: str, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return verified objects of a set, or raise `NotFoundError`. The caller has pinned their tree."""
        copies, backups, cause = self._reads.vmm.copies, self._reads.state.view.backup_set(set_id), "it is damaged or pruned"
        found = await trio.to_thread.run_sync(_read, copies.stores.open(set_id), ids)

        async def receive(wanted: bytes, data: bytes) -> None:
            if object_id(data) == wanted:
                found[wanted] = data

        holders = dict.fromkeys(holder for point in reversed(backups.points if backups else ()) for holder in point.holders)
        for node_id in copies.transfer.live_first([each for each in holders if each != self._reads.node_id]):
            if rest := [key for key in ids if key not in found]:
                try:
                    await copies.transfer.read(node_id, set_id, rest, receive)
                except FormationError as exc:
                    cause = f"{self._reads.node_name(node_id)}: {exc.message}"
        if len(found) < len(ids):
            raise NotFoundError(f"cannot read a point from its copy holders: {cause}", hint=f"formation backup list {set_id}")
        return {key: found[key] for key in ids}

    async def _request(self, node_id: str, request: SourceRequest, timeout_s: float) -> bytes:
        reads, name = self._reads, self._reads.node_name(node_id)
        error = UnavailableError(f"node {name} is unreachable or runs an older version", hint="formation node list")
        with trio.move_on_after(timeout_s):
            if node_id == reads.node_id:
                return await self._respond(request)
            if not reads.vmm.copies.context.is_live(NodeId(node_id)):
                raise error
            return await request_job(
                reads, NodeId(node_id), PROTOCOL, encode(request), size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=error
            )
        raise UnavailableError(f"node {name} did not provide its data in time", hint="formation ps")

    async def _serve(self, caller: NodeId, raw: bytes) -> bytes:
        request = decode(raw, SourceRequest)

        def authorize() -> None:
            if not self._has_target(caller, request.owner):
                raise DeniedError("the cluster does not know this target", hint="run formation backup target add again")

        await self._reads.state.checked(authorize)
        return await self._respond(request)

    async def _respond(self, request: SourceRequest) -> bytes:
        view, copies = self._reads.state.view, self._reads.vmm.copies
        if request.kind == "secrets":
            data = await copies.context.secrets.of_account(request.owner, request.subject)
            return encode([seal_deterministically(data, key) for key in view.account_keys(request.owner)])
        if view.owner(request.subject) != request.owner:
            raise DeniedError("the VM belongs to another account", hint="formation vm list")
        return encode(await copies.copier.copy_now(request.subject))

    def _may_read(self, node_id: NodeId, set_id: str, _proof: bytes) -> bool:
        backups = self._reads.state.view.backup_set(set_id)
        return backups is not None and self._has_target(node_id, backups.owner)

    def _has_target(self, node_id: str, owner: str) -> bool:
        return self._reads.state.view.may_write(node_id) and node_id in dict(target_nodes(self._reads, owner))


def _read(store: ObjectStore, ids: Sequence[bytes]) -> dict[bytes, bytes]:
    def read(key: bytes) -> bytes | None:
        try:
            # A runner keeps only the index of a point that others hold, which is no damage.
            return store.get(key) if store.has(key) else None
        except NotFoundError:
            return None

    with map_in_threads(read, ids) as results:
        return {key: data for key, data in zip(ids, results, strict=True) if data is not None}
