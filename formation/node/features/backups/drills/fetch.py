"""Reads an app's newest backup for a drill. Like a new machine, it uses nothing that this node remembers of the target."""

from __future__ import annotations

import secrets
from collections.abc import Collection
from contextlib import closing
from dataclasses import dataclass
from itertools import chain

import msgspec
import structlog
from msgspec import UNSET

from formation.api.backups import BackupProgress, BackupTransferLine, DrillOutcome
from formation.api.restores import FETCH_FOR_DRILL
from formation.backup.reader import verify_point
from formation.backup.target.drills import Drill, Fetched, FetchForDrill, NotFetched, repair_hint
from formation.backup.target.history import BackupName
from formation.backup.target.record import AppBackup, Envelope, SavedVolume
from formation.backup.target.repository import list_backups, read_record
from formation.backup.target.storage import AbsentTargetError, read_marker
from formation.core.errors import DecodeError, FormationError, NotFoundError
from formation.core.event.volumes import RestoredVolume
from formation.core.ids import NodeId
from formation.core.spec.architectures import architecture_field
from formation.core.spec.mirrors import FolderKind
from formation.node.features.backups.drills.disks import DrillDisks, NoDisk, WantedDisk, check_drill
from formation.node.features.backups.drills.libraries import find_damaged_library
from formation.node.features.backups.drills.reader import Read, TreeReader, with_reader
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.jobs import pieces, target_job
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.backups.targets.settings import AppResult, StoredTarget
from formation.node.features.backups.targets.transfers import OpenTransfer, Transfer
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, job_route, parse_body
from formation.node.queries.local import LocalNode
from formation.node.scratch import scratch_directory
from formation.p2p.wire.rpc import printable
from formation.vmm.devices.folders.offers import FolderOffers

log = structlog.get_logger(__name__)


class DrillApi:
    """Handler for the route."""

    def __init__(self, local: LocalNode, targets: BackupTargets, disks: DrillDisks, offers: FolderOffers | None) -> None:
        self._local, self._targets, self._disks, self._offers = local, targets, disks, offers

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (job_route(FETCH_FOR_DRILL, self.post_drill_fetch, body=FetchForDrill),)

    async def post_drill_fetch(self, request: RouteRequest) -> Job[BackupTransferLine]:
        """Fetch an app's newest backup for the drill that this node is making. The `piece` lines are JSON, in base64.

        Raises:
          DeniedError: this node is not making a drill of that target for the caller's account.
          UsageError: the body is invalid.
        """
        body, owner, status = parse_body(request.body, FetchForDrill), request.account_id, BackupProgress()
        check_drill(self._local, owner=owner, node_id=self._local.node_id, target=body.target)

        async def fetch(send: SendLine[BackupTransferLine]) -> BackupTransferLine:
            fetched = await _Fetch(self._local, self._targets, self._disks, self._offers, owner, body, status).run()
            if isinstance(fetched, NotFetched):
                log.info("drill.not_fetched", target=body.target, app=body.app, error=fetched.details)
            for piece in pieces(msgspec.json.encode(fetched)):
                await send({"piece": piece})
            return {"result": None}

        return target_job(fetch, lambda: status)


class _DrillError(FormationError):
    """Ends a drill. Unlike `details`, its message and hint may be published."""

    def __init__(self, outcome: DrillOutcome, message: str, *, hint: str, details: str = "") -> None:
        super().__init__(message, hint=hint)
        self.outcome: DrillOutcome = outcome
        self.details = details or message


@dataclass(slots=True)
class _Fetch:
    local: LocalNode
    targets: BackupTargets
    disks: DrillDisks
    offers: FolderOffers | None
    owner: str
    request: FetchForDrill
    status: BackupProgress
    taken_ms: int = 0

    async def run(self) -> Fetched | NotFetched:
        name = self.request.target
        try:
            async with self.targets.paused(self.owner, name):
                target = self.targets.get(self.owner, name)
                with closing(Connection(target.access)) as connection:
                    return await self._fetch(target, connection)
        except _DrillError as exc:
            error = exc
        except AbsentTargetError as exc:
            error = _DrillError("not run", f"the disk of {name} was not there", hint="mount it", details=exc.message)
        except FormationError as exc:
            error = _DrillError("not run", f"the transfer from {name} failed", hint="formation node logs", details=exc.message)
        drill = Drill(
            outcome=error.outcome, at_ms=self.local.now_ms(), taken_ms=self.taken_ms, cause=error.message, hint=error.hint
        )
        return NotFetched(drill=drill, details=error.details)

    async def _fetch(self, target: StoredTarget, connection: Connection) -> Fetched:
        name, backup = await self._read_newest(target, connection)
        # Another target's copy would hide the damage that a drill is to find.
        transfer = Transfer(
            transfer_id=secrets.token_hex(16), owner=self.owner, access=target.access, backup=name, uses_other_targets=False
        )
        specs = [service.spec for service in backup.release.services]
        if not all(backup.secrets.get(spec.secrets) for spec in specs if spec.secrets):
            raise self._damage("a service's secrets")
        if damaged := await find_damaged_library(self.local, self.offers, connection, target, backup, self.owner):
            raise self._damage("a host folder", printable(f"{damaged[0].path}/{damaged[1]} cannot be restored as it was"))
        async with (
            scratch_directory(self.local.settings.data_dir) as cache,
            connection.packs(backup.app, target.key.writer, cache) as packs,
        ):

            async def read(ids: Collection[bytes]) -> dict[bytes, bytes]:
                found = await connection.run(packs.read, ids)
                self.status["done_bytes"] = self.status.get("done_bytes", 0) + sum(map(len, found.values()))
                return found

            mounted = set(chain.from_iterable(spec.named_volumes for spec in specs))
            opened = OpenTransfer(transfer, connection, packs)
            volumes = [await self._stage(volume, read, opened) for volume in backup.volumes if volume.name in mounted]
            await self._verify_images(target, backup, read)
        return Fetched(
            taken_ms=backup.taken_ms,
            release=backup.release,
            succeeded=backup.succeeded,
            volumes=tuple(volumes),
            transfer_id=transfer.transfer_id,
            tested_shares=tuple(
                each.share
                for each in backup.folders
                if each.is_mirrored or (each.snapshots and each.kind == FolderKind.LIBRARY)
            ),
        )

    async def _read_newest(self, target: StoredTarget, connection: Connection) -> tuple[BackupName, AppBackup]:
        app, storage = self.request.app, connection.storage
        names = [
            each for each in await connection.run(list_backups, storage) if (each.app, each.writer) == (app, target.key.writer)
        ]
        newest, last = max(names, key=lambda each: each.taken_ms, default=None), target.apps.get(app, AppResult())
        # After a change of disks, the last backup is on the other one.
        is_expected = last.tried_ms and not last.error and await connection.run(read_marker, storage) == target.disk
        if is_expected and last.done_ms > (newest.taken_ms if newest else 0):
            self.taken_ms = last.done_ms
            raise self._damage("its record")
        if newest is None:
            raise _DrillError("not run", f"{target.name} has no backup of it yet", hint=f"formation app backup {app}")
        self.taken_ms, record = newest.taken_ms, await connection.run(read_record, storage, newest)
        try:
            backup = Envelope.parse(record).open(target.key.keyring)
        except DecodeError as exc:
            raise self._damage("its record", exc.message) from exc
        if (backup.app, backup.taken_ms) != (app, newest.taken_ms):
            raise self._damage("its record", "the record has the name of another backup")
        return newest, backup

    async def _stage(self, volume: SavedVolume, read: Read, opened: OpenTransfer) -> RestoredVolume:
        wanted = WantedDisk(
            owner=self.owner,
            target=self.request.target,
            app=self.request.app,
            volume=volume.name,
            set_id=volume.set_id,
            root=volume.root,
            data_bytes=volume.size_bytes if volume.data_bytes is None else volume.data_bytes,
            key_box=volume.key_box or UNSET,
        )
        node_id = self._home_of(volume.name)
        if isinstance(disk := await self.disks.stage(node_id, wanted, read, opened), NoDisk):
            raise self._error_of(
                disk, volume=self.local.own_volume(volume.name, self.owner), node=self.local.node_name(node_id)
            )
        return RestoredVolume(
            name=volume.name,
            size_gib=volume.size_gib,
            is_growing=volume.is_growing or UNSET,
            node_id=node_id,
            disk_id=disk.disk_id,
            used_mib=disk.used_mib,
            architecture=architecture_field(volume.architecture) or UNSET,
        )

    def _home_of(self, name: str) -> NodeId:
        view = self.local.state.view
        if (volume := view.volume(self.owner, name)) is not None:
            placement = view.claim(volume.vm_id) if volume.taken_ms else None
            if node_id := (volume.node_id if placement is None else placement.node_id):
                return NodeId(node_id)
        raise _DrillError(
            "not run",
            f"no node has volume {self.local.own_volume(name, self.owner)} and its keys",
            hint="formation volume list",
        )

    async def _verify_images(self, target: StoredTarget, backup: AppBackup, read: Read) -> None:
        """The clone uses the cluster's images, but a new machine would need these."""

        def verify(reader: TreeReader) -> None:
            roots = set(chain.from_iterable(files.values() for files in backup.images.values()))
            for root in sorted(roots):
                verify_point(reader, target.key.keyring, root)

        try:
            await with_reader(read, verify)
        except (NotFoundError, DecodeError) as exc:
            raise self._damage("an image", exc.message) from exc

    def _error_of(self, disk: NoDisk, *, volume: str, node: str) -> _DrillError:
        details = printable(disk.details)
        match disk.cause:
            case "damage":
                return self._damage(f"volume {volume}", details)
            case "space":
                cause, hint = f"{node} lacks the space for a copy of volume {volume}", "free some: formation disk list"
            case "keys":
                cause, hint = f"{node} no longer has the keys of this backup", f"formation app backup {self.request.app}"
            case "node":
                cause, hint = f"{node} could not take a copy of volume {volume}", "formation node list"
        return _DrillError("not run", cause, hint=hint, details=details)

    def _damage(self, part: str, details: str = "") -> _DrillError:
        hint = repair_hint(self.request.target, self.request.app)
        return _DrillError("failed", f"the backup is damaged in {part}", hint=hint, details=details)
