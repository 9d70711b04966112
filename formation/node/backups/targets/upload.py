"""Makes one backup of an app at a target, and checks a target."""

from __future__ import annotations

from collections import Counter
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from formation.api.backups import BackupProgress, CheckedBackups
from formation.backup.target.history import BackupName
from formation.backup.target.messages import CheckTarget
from formation.backup.target.packs import Packs
from formation.backup.target.record import AppBackup, SavedVolume
from formation.backup.target.repository import Repository, list_backups
from formation.backup.target.storage import check_writable
from formation.core.app import AppRecord, release_in_use, succeeded_jobs
from formation.core.errors import ConflictError, NotFoundError
from formation.core.intent import TIME_MS_MAX
from formation.core.units import format_count
from formation.node.backups.export import bundle_image
from formation.node.backups.targets.connection import Connection
from formation.node.backups.targets.settings import Target
from formation.node.backups.targets.sources import Sources
from formation.node.queries.node import NodeQueries
from formation.pack.service import PackService

# 8 MiB of blocks.
BATCH_COUNT = 32
# Another node may prune a point during a long upload. The next point then shares most of what was sent.
ATTEMPT_COUNT_MAX = 16


@dataclass(slots=True, kw_only=True)
class Upload:
    """One backup. The caller has the target's lock."""

    reads: NodeQueries
    pack: PackService
    sources: Sources
    target: Target
    cache: Path
    app: AppRecord
    status: BackupProgress
    """Receives the progress."""
    done: BackupName | None = None
    """Set as soon as the target has the backup, even if pruning then fails."""
    sent_bytes: int = 0

    async def run(self) -> None:
        """Send what the target lacks, write the record, and prune."""
        app, target = self.app, self.target
        self._report("connecting to")
        with closing(Connection(target.access)) as connection:
            async with connection.packs(app.name, target.key.writer, self.cache) as packs:
                repository = Repository(connection.storage, packs, app.name, target.key)
                for attempts_left in reversed(range(ATTEMPT_COUNT_MAX)):
                    before_bytes = packs.sent_bytes
                    try:
                        backup = await self._send(connection, repository)
                        break
                    except NotFoundError:
                        if not attempts_left or packs.sent_bytes == before_bytes:
                            raise
                self.done = await connection.run(repository.commit, backup, self.reads.state.view.account_keys(app.owner))
                self.sent_bytes = packs.sent_bytes
                self._report("pruning")
                if damaged := await connection.run(repository.prune, self.done, target.schedule):
                    raise damage_error(target, len(damaged))

    async def _send(self, connection: Connection, repository: Repository) -> AppBackup:
        app = self.app = self.reads.state.view.app(self.app.owner, self.app.name) or self.app
        vms = [vm for vm in self.reads.state.view.vms() if vm.owner == app.owner]
        release, packs = release_in_use(app.releases, [vm.spec for vm in vms]), repository.packs
        if not release.services:
            raise ConflictError("this node cannot read its release", hint="upgrade this node, or run formation up")
        secrets = {
            each.spec.secrets: await self.sources.secrets(app.owner, each) for each in release.services if each.spec.secrets
        }
        self._report("reading its volumes for")
        # Nothing is pruned while attempts fail, so those must not keep sending the changes of an incomplete backup.
        has_failed = app.name in self.target.apps and self.target.apps[app.name].error
        volumes = await self.sources.volumes(app, release, (lambda *_: None) if has_failed else packs.offer)
        taken_ms, images = self.reads.now_ms(), {}
        async with AsyncExitStack() as pins:
            for volume in volumes:
                await pins.enter_async_context(self.reads.vmm.copies.stores.pin(volume.set_id, volume.root))
            for volume in {volume.root: volume for volume in volumes}.values():
                await self._send_point(connection, packs, volume)
        self._report("sending its images to")
        for digest in sorted({digest for each in release.services for digest in each.digests}):
            if (files := await connection.run(repository.find_image, digest)) is None:
                bundle = await bundle_image(self.reads, self.pack, digest, hint="start a node that has the image")
                contents = {file.name: file.path or file.data for file in bundle.files}
                files = await connection.run(repository.add_image, digest, contents)
            images[digest] = files
        succeeded = succeeded_jobs(release, vms, until_ms=TIME_MS_MAX)
        return AppBackup(
            app=app.name,
            taken_ms=taken_ms,
            release=release,
            volumes=volumes,
            succeeded=succeeded,
            images=images,
            secrets=secrets,
        )

    async def _send_point(self, connection: Connection, packs: Packs, volume: SavedVolume) -> None:
        missing, before_bytes = packs.missing(volume.root, BATCH_COUNT), packs.sent_bytes

        def advance(objects: dict[bytes, bytes]) -> list[bytes]:
            for key, data in objects.items():
                packs.add(key, data)
            return next(missing, [])

        ids = await connection.run(advance, {})
        while ids:
            self._report(f"sending {volume.name} to", packs.sent_bytes - before_bytes, volume.size_bytes)
            ids = await connection.run(advance, await self.sources.objects(volume.set_id, ids))
            if packs.sent_bytes - before_bytes > volume.size_bytes:
                raise ConflictError(f"the point of volume {volume.name} is larger than its node stated", hint="formation ps")

    def _report(self, activity: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        self.status.update({"activity": f"{activity} {self.target.name}", "done_bytes": done_bytes, "total_bytes": total_bytes})


async def check_target(target: Target, cache: Path, options: CheckTarget, status: BackupProgress) -> list[CheckedBackups]:
    """Check this node's backups at a target, and return a row for each app. The next backup replaces damaged objects."""
    rows: list[CheckedBackups] = []
    with closing(Connection(target.access)) as connection:
        names = await connection.run(list_backups, connection.storage)
        await connection.run(check_writable, connection.storage)
        own = [name for name in names if name.writer == target.key.writer]
        others = Counter(name.app for name in names if name.writer != target.key.writer)
        for app in sorted({name.app for name in own} | {app for app, result in target.apps.items() if result.done_ms}):
            status.update({"activity": f"checking {app} at {target.name}"})
            async with connection.packs(app, target.key.writer, cache, reads_data=options.reads_data) as packs:
                repository, backups = Repository(connection.storage, packs, app, target.key), [n for n in own if n.app == app]
                damaged = await connection.run(repository.damaged, backups, rereads_records=True)
                for name in damaged if options.removes_damaged else ():
                    await connection.run(repository.remove, name)
                size_bytes = sum((await connection.run(packs.index.packs)).values())
            rows.append(
                {
                    "target": target.name,
                    "app": app,
                    "whole_count": len(backups) - len(damaged),
                    "size_bytes": size_bytes,
                    "damaged_ms": [name.taken_ms for name in damaged],
                    "unchecked_count": others[app],
                }
            )
    return rows + [
        CheckedBackups(target=target.name, whole_count=None, size_bytes=0, damaged_ms=[], app=app, unchecked_count=others[app])
        for app in sorted(others.keys() - {row["app"] for row in rows})
    ]


def damage_error(target: Target, count: int) -> ConflictError:
    """Return the error for backups that cannot be restored."""
    return ConflictError(
        f"the target has lost parts of {format_count(count, 'earlier backup')}, so nothing is pruned",
        hint=f"check its disk; to give those up: formation backup target check {target.name} --remove-damaged",
    )
