"""Sends what one backup of an app holds to a target, and describes it for the backup's record."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

from formation.backup.target.packs import Packs
from formation.backup.target.record import AppBackup, SavedVolume
from formation.backup.target.repository import Repository
from formation.core.app import AppRecord, release_in_use, succeeded_jobs
from formation.core.errors import ConflictError, NotFoundError
from formation.core.intent import TIME_MS_MAX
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
class Contents:
    """The release, secrets, volumes and images of one backup."""

    reads: NodeQueries
    pack: PackService
    sources: Sources
    target: Target
    app: AppRecord
    report: Callable[..., None]
    """Takes an activity, and optionally the bytes done and their total."""

    async def send(self, connection: Connection, repository: Repository) -> AppBackup:
        """Send the objects that the target lacks, and return the record, which the caller commits."""
        packs = repository.packs
        for attempts_left in reversed(range(ATTEMPT_COUNT_MAX)):
            before_bytes = packs.sent_bytes
            try:
                backup = await self._send(connection, repository)
                break
            except NotFoundError:
                if not attempts_left or packs.sent_bytes == before_bytes:
                    raise
        return backup

    async def _send(self, connection: Connection, repository: Repository) -> AppBackup:
        app = self.app = self.reads.state.view.app(self.app.owner, self.app.name) or self.app
        vms = [vm for vm in self.reads.state.view.vms() if vm.owner == app.owner]
        release, packs = release_in_use(app.releases, [vm.spec for vm in vms]), repository.packs
        if not release.services:
            raise ConflictError("this node cannot read its release", hint="upgrade this node, or run formation up")
        secrets = {
            each.spec.secrets: await self.sources.secrets(app.owner, each) for each in release.services if each.spec.secrets
        }
        self.report("reading its volumes for")
        # Nothing is pruned while attempts fail, so those must not keep sending the changes of an incomplete backup.
        has_failed = app.name in self.target.apps and self.target.apps[app.name].error
        volumes = await self.sources.volumes(app, release, (lambda *_: None) if has_failed else packs.offer)
        taken_ms, images = self.reads.now_ms(), {}
        async with AsyncExitStack() as pins:
            for volume in volumes:
                await pins.enter_async_context(self.reads.vmm.copies.stores.pin(volume.set_id, volume.root))
            for volume in {volume.root: volume for volume in volumes}.values():
                await self._send_point(connection, packs, volume)
        self.report("sending its images to")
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
            node_name=self.reads.settings.name,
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
            self.report(f"sending {volume.name} to", packs.sent_bytes - before_bytes, volume.size_bytes)
            ids = await connection.run(advance, await self.sources.objects(volume.set_id, ids))
            if packs.sent_bytes - before_bytes > volume.size_bytes:
                raise ConflictError(f"the point of volume {volume.name} is larger than its node stated", hint="formation ps")
