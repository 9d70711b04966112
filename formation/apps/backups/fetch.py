"""Lets the connected node fetch a backup from a target. The app is not changed."""

from __future__ import annotations

import secrets
import time
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import cached_property

from msgspec.structs import replace

from formation.api.restores import FETCH_APP_BACKUP, DamagedFile, FetchBackupLine
from formation.apps.backups.plan import RestorePlan
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.origins import text_about
from formation.backup.target.record import SavedVolume
from formation.backup.target.restore_messages import FetchBackup, WantedVolume
from formation.client.backups.api import Backups
from formation.client.backups.files import sealed_to
from formation.client.backups.jobs import await_line
from formation.client.backups.targets import Targets
from formation.client.copies.contents import unseal
from formation.core.codec import decode
from formation.core.errors import FormationError, NotFoundError
from formation.core.event.copies import BackupImported, PointNamed, Receipt, import_set_id
from formation.core.event.volumes import RestoredVolume
from formation.core.model.copies import PointRef
from formation.core.model.restriction import permits
from formation.core.own_names import own_volume
from formation.core.units import format_size


class Fetch:
    """One request for the backup of a plan.

    Args:
      stored_as: the name that each volume has in a clone; None if the backup is restored to its own app.
    """

    def __init__(
        self, session: AppSession, plan: RestorePlan, report: Reporter, stored_as: Mapping[str, str] | None = None
    ) -> None:
        self._stored_as = stored_as
        self.damaged_files: list[DamagedFile] = []
        self.damaged_images: set[str] = set()
        self.transfer_id: str | None = None
        """Names the transfer of the data that has yet to arrive; None if all of it has."""
        self._session, self._plan, self._report = session, plan, report
        self._targets = Targets(session.api, lambda: session.signer)
        self._started_s = time.monotonic()

    def run(self) -> list[RestoredVolume]:
        """Return where the node has put each volume."""
        try:
            return self._fetch()
        except FormationError as error:
            error.message = self._from_node(error.message)
            raise

    def _from_node(self, text: str) -> str:
        """The node gets only the stored names of the volumes, and may not have their app."""
        found = self._plan.found
        return text_about(text, (), lambda: found.origins, volumes=[each.name for each in found.backup.volumes])

    def _fetch(self) -> list[RestoredVolume]:
        plan = self._plan
        may_start_early = not (plan.salvages or plan.verifies_first)
        transfer_id = secrets.token_hex(16) if may_start_early else None
        request = self._request(transfer_id)
        lines = self._noting_damage(self._targets.start(FETCH_APP_BACKUP, body=request))
        restored = []
        for volume in plan.volumes:
            started_s = time.monotonic()
            if self._becomes_disk(volume):
                line = await_line(lines, "disk", self._progress)
                restored.append(plan.restored(volume, **line["disk"]))
            else:
                line = await_line(lines, "receipt", self._progress)
                restored.append(plan.restored(volume, point=self._import(volume, line)))
            if line.get("is_incomplete"):
                self.transfer_id = transfer_id
                self._report(
                    "done",
                    "",
                    f"opened volume {own_volume(volume.name, plan.found.origins)}; its data follows in the background",
                    since_s=started_s,
                )
            else:
                self._report("done", "", f"fetched volume {own_volume(volume.name, plan.found.origins)}", since_s=started_s)
        started_s = time.monotonic()
        await_line(lines, "result", self._progress)
        if request.images.keys() - self.damaged_images:
            self._report("done", "", "fetched its images", since_s=started_s)
        return restored

    @cached_property
    def _here(self) -> str:
        return self._targets.node_id

    def _request(self, transfer_id: str | None) -> FetchBackup:
        """Describe what to fetch. With a `transfer_id`, the node may provide a volume before its data has arrived."""
        plan, found = self._plan, self._plan.found
        assert found.source is not None
        assert found.keyring is not None
        request = FetchBackup(
            source=found.source,
            backup=found.name,
            volumes=tuple(map(self._wanted, plan.volumes)),
            images={} if plan.is_partial else found.backup.images,
            image_keyring=found.keyring.encode(),
            other_targets=tuple(name for name in plan.targets if name != found.source),
            salvages=plan.salvages,
        )
        return request if transfer_id is None else replace(request, transfer_id=transfer_id)

    def _wanted(self, volume: SavedVolume) -> WantedVolume:
        """Describe a volume to the node, which gets its keys only if it has to read the data."""
        keyring = unseal(volume.sealed_keys, self._plan.key, what=volume.name).encode()
        wanted = WantedVolume(name=volume.name, root=volume.root, size_bytes=volume.size_bytes, data_bytes=volume.data_bytes)
        if self._becomes_disk(volume):
            wanted = replace(wanted, keyring=keyring)
        if self._may_repair(volume):
            wanted = replace(wanted, salvage_keyring=keyring)
        if self._stored_as is not None:
            wanted = replace(wanted, stored_as=self._stored_as[volume.name])
        return wanted

    def _becomes_disk(self, volume: SavedVolume) -> bool:
        """Whether a volume becomes a disk on the connected node. Otherwise it is imported as a point."""
        if self._plan.homes[volume.name] != self._here:
            return False
        is_for_clone = self._stored_as is not None
        # A volume that no VM takes now needs a point for its next backups.
        return is_for_clone or self._is_mounted(volume)

    def _is_mounted(self, volume: SavedVolume) -> bool:
        target = self._plan.target
        deployed = [each.spec for each in target.services if each.name not in target.untouched]
        return any(spec.job is None and volume.name in spec.named_volumes for spec in deployed)

    def _may_repair(self, volume: SavedVolume) -> bool:
        return self._plan.salvages and permits(self._plan.restored(volume).only_on, self._here)

    def _noting_damage(self, lines: Iterator[FetchBackupLine]) -> Iterator[FetchBackupLine]:
        for line in lines:
            if "damaged_file" in line:
                self.damaged_files.append(line["damaged_file"])
            elif "damaged_image" in line:
                self.damaged_images.add(line["damaged_image"])
            else:
                yield line

    def _progress(self, activity: str, done_bytes: int, total_bytes: int) -> None:
        amount = f", {format_size(done_bytes)} of {format_size(total_bytes)}" if total_bytes else ""
        self._report("waiting", "", f"the backup ({self._from_node(activity)}{amount})", since_s=self._started_s)

    def _import(self, volume: SavedVolume, line: FetchBackupLine) -> PointRef:
        session = self._session
        salvaged = line.get("point") if self._plan.salvages else None
        own_keys = Backups(session.api, lambda: session.signer).own_keys()
        event = BackupImported(
            name=volume.name,
            sealed_keys=sealed_to(unseal(volume.sealed_keys, self._plan.key, what=volume.name), own_keys),
            root=b64decode(salvaged["root"]) if salvaged else volume.root,
            taken_ms=volume.taken_ms,
            size_bytes=salvaged["size_bytes"] if salvaged else volume.size_bytes,
            image=volume.image,
            only_on=self._plan.restored(volume).only_on,
            receipt=decode(b64decode(line["receipt"]), Receipt),
        )
        set_id = session.submit(event, import_set_id(session.owner, event.root))
        # Without its name it expires, once the volume has a newer point.
        session.submit(PointNamed(number=1, name=""), set_id)
        return PointRef(set_id, 1)


def from_cluster(session: AppSession, plan: RestorePlan, kept: ExitStack | None = None) -> list[RestoredVolume]:
    """Return the points of a backup that is within the cluster. They are not pruned until `kept` is closed."""
    client = Backups(session.api, lambda: session.signer)
    restored = []
    for volume in plan.volumes:
        backups = client.get(volume.set_id)
        held = (each for each in backups["points"] if each["holders"])
        point = next((each for each in held if b64decode(each["root"]) == volume.root), None)
        if point is None:
            raise NotFoundError(
                f"the point of volume {own_volume(volume.name, plan.found.origins)} was pruned meanwhile",
                hint="run the command again",
            )
        if kept is not None:
            kept.enter_context(client.keeping(backups, point))
        restored.append(plan.restored(volume, point=PointRef(volume.set_id, point["number"])))
    return restored
