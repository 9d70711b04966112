"""Sends what one backup of an app holds to a target, and describes it for the backup's record."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import chain

from formation.backup.target.record import AppBackup, ImageFiles, SavedTarget
from formation.backup.target.repository import Repository
from formation.core.app import AppRecord, AppRelease, release_in_use, succeeded_jobs
from formation.core.errors import ConflictError, UnavailableError
from formation.core.intent import TIME_MS_MAX
from formation.core.model.saved_settings import SavedSettings
from formation.node.features.backups.capture.coordinator import with_retries
from formation.node.features.backups.folders.saving import save_folders
from formation.node.features.backups.points.export import bundle_image
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.settings import StoredTarget
from formation.node.features.backups.targets.sources import Sources
from formation.node.features.backups.targets.volumes import Volumes
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.vmm.copies.service import Copies
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.disks.sets import DiskSets
from formation.vmm.hypervisor.capture import CaptureInterruptedError


@dataclass(slots=True, kw_only=True)
class Contents:
    """The release, secrets, images, volumes and host folders of one backup."""

    local: LocalNode
    copies: Copies
    disk_sets: DiskSets
    host_folders: FolderOffers | None
    pack: PackService
    sources: Sources
    target: StoredTarget
    app: AppRecord
    settings: SavedSettings
    saved_targets: tuple[SavedTarget, ...]
    is_requested: bool
    report: Callable[..., None]
    """Takes an activity, and optionally the bytes done and their total."""
    remarks: set[str]
    """Receives the warnings that concern only whoever has requested the backup, and not its record."""

    async def send(self, connection: Connection, repository: Repository) -> AppBackup:
        """Send the objects that the target lacks, and return the record, which the caller commits."""
        volumes = Volumes(
            local=self.local,
            copies=self.copies,
            disk_sets=self.disk_sets,
            sources=self.sources,
            connection=connection,
            packs=repository.packs,
            target_name=self.target.name,
            report=self.report,
            takes_points=self.is_requested,
            remarks=self.remarks,
        )
        if (previous := await connection.run(repository.newest)) is not None:
            await volumes.continue_from(previous)
        else:
            await volumes.continue_restored(self.app)
        return await with_retries(partial(self._send, connection, repository, volumes))

    async def _send(self, connection: Connection, repository: Repository, volumes: Volumes) -> AppBackup:
        release, succeeded = self._release_in_use()
        app = self.app
        secrets = {
            each.spec.secrets: await self.sources.secrets(app.owner, each) for each in release.services if each.spec.secrets
        }
        project_warnings = []
        if release.project:
            try:
                secrets[release.project] = await self.sources.project(app.owner, release.project)
            except UnavailableError:
                project_warnings.append("it lacks the app's Compose files, which no reachable node has; run formation up")
        images = await self._send_images(connection, repository, release)
        self.report("reading its volumes for")
        mounted = set(chain.from_iterable(service.spec.named_volumes for service in release.services))
        sent = await volumes.send(app, mounted)
        if self._release_in_use()[0].number != release.number:
            # The earlier release may be unable to read what the new one has written.
            raise CaptureInterruptedError(f"{app.name} was updated during the backup")
        folders, folder_warnings = await save_folders(
            self.local, self.host_folders, connection, self.target, app, release, self.report, mirrored=sent.mirrored
        )
        return AppBackup(
            app=app.name,
            taken_ms=sent.taken_ms,
            node_name=self.local.settings.name,
            release=release,
            volumes=sent.volumes,
            succeeded=succeeded,
            images=images,
            secrets=secrets,
            folders=folders,
            warnings=(*sent.warnings, *folder_warnings, *project_warnings),
            pause_ms=sent.pause_ms,
            settings=self.settings,
            targets=self.saved_targets,
        )

    def _release_in_use(self) -> tuple[AppRelease, tuple[str, ...]]:
        """Return the app's present release, and its jobs that have succeeded."""
        view = self.local.state.view
        self.app = view.app(self.app.owner, self.app.name) or self.app
        vms = [vm for vm in view.vms() if vm.owner == self.app.owner]
        release = release_in_use(self.app.releases, [vm.spec for vm in vms])
        if not release.services:
            raise ConflictError("this node cannot read its release", hint="upgrade this node, or run formation up")
        return release, succeeded_jobs(release, vms, until_ms=TIME_MS_MAX)

    async def _send_images(self, connection: Connection, repository: Repository, release: AppRelease) -> dict[str, ImageFiles]:
        self.report("sending its images to")
        images = {}
        digests = set(chain.from_iterable(service.digests for service in release.services))
        for digest in sorted(digests):
            if (files := await connection.run(repository.find_image, digest)) is None:
                bundle = await bundle_image(self.local, self.copies, self.pack, digest, hint="start a node that has the image")
                contents = {file.name: file.path or file.data for file in bundle.files}
                files = await connection.run(repository.add_image, digest, contents)
            images[digest] = files
        return images
