"""Lets the connected node fetch a backup from a target. The app is not changed."""

from __future__ import annotations

import secrets
import time
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import ExitStack

from formation.api.restores import FETCH_APP_BACKUP, DamagedFile, FetchBackupLine
from formation.apps.backups.plan import RestorePlan
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.backup.target.record import SavedVolume
from formation.backup.target.restore_messages import FetchBackup, WantedVolume
from formation.client.backups.api import Backups
from formation.client.backups.files import sealed_to
from formation.client.backups.jobs import await_line
from formation.client.backups.targets import Targets
from formation.client.copies.contents import unseal
from formation.core.codec import decode
from formation.core.errors import NotFoundError
from formation.core.event.copies import BackupImported, PointNamed, Receipt, import_set_id
from formation.core.event.volumes import RestoredVolume
from formation.core.model.copies import PointRef
from formation.core.model.restriction import permits
from formation.core.units import format_size


class Fetch:
    """One request for the backup of a plan.

    Args:
      stored_as: the name that each volume has in a clone. Those for the connected node then all become disks.
    """

    def __init__(
        self, session: AppSession, plan: RestorePlan, report: Reporter, stored_as: Mapping[str, str] | None = None
    ) -> None:
        self._stored_as = stored_as or {}
        self.damaged_files: list[DamagedFile] = []
        self.damaged_images: set[str] = set()
        self.transfer_id = ""
        """Names the transfer of the data that has yet to arrive, if there is any."""
        self._session, self._plan, self._report = session, plan, report
        self._targets, self._started_s = Targets(session.api, lambda: session.signer), time.monotonic()

    def run(self) -> list[RestoredVolume]:
        """Return where the node has put each volume."""
        plan, found, restored = self._plan, self._plan.found, []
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
            transfer_id="" if plan.salvages or plan.verifies_first else secrets.token_hex(16),
        )
        lines = self._noting_damage(self._targets.start(FETCH_APP_BACKUP, body=request))
        for volume, wanted in zip(plan.volumes, request.volumes, strict=True):
            started_s, done = time.monotonic(), f"fetched volume {volume.name}"
            line = await_line(lines, "disk" if wanted.keyring else "receipt", self._progress)
            if wanted.keyring:
                restored.append(plan.restored(volume, **line["disk"]))
            else:
                restored.append(plan.restored(volume, point=self._import(volume, line)))
            if line.get("is_incomplete"):
                self.transfer_id, done = request.transfer_id, f"opened volume {volume.name}; its data follows in the background"
            self._report("done", "", done, since_s=started_s)
        started_s = time.monotonic()
        await_line(lines, "result", self._progress)
        if request.images.keys() - self.damaged_images:
            self._report("done", "", "fetched its images", since_s=started_s)
        return restored

    def _wanted(self, volume: SavedVolume) -> WantedVolume:
        plan, here = self._plan, self._targets.node_id
        # Any other volume needs a point for its next backups, because no VM takes it now.
        running = (each.spec for each in plan.target.services if each.name not in plan.target.untouched)
        is_mounted = any(spec.job is None and volume.name in spec.named_volumes for spec in running)
        may_repair = plan.salvages and permits(plan.restored(volume).only_on, here)
        keyring = unseal(volume.sealed_keys, plan.key, what=volume.name).encode()
        return WantedVolume(
            name=volume.name,
            root=volume.root,
            size_bytes=volume.size_bytes,
            data_bytes=volume.data_bytes,
            keyring=keyring if (is_mounted or self._stored_as) and plan.homes[volume.name] == here else b"",
            salvage_keyring=keyring if may_repair else b"",
            stored_as=self._stored_as.get(volume.name, ""),
        )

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
        self._report("waiting", "", f"the backup ({activity}{amount})", since_s=self._started_s)

    def _import(self, volume: SavedVolume, line: FetchBackupLine) -> PointRef:
        session, salvaged = self._session, line.get("point") if self._plan.salvages else None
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
    client, restored = Backups(session.api, lambda: session.signer), []
    for volume in plan.volumes:
        backups = client.get(volume.set_id)
        point = next((each for each in backups["points"] if b64decode(each["root"]) == volume.root and each["holders"]), None)
        if point is None:
            raise NotFoundError(f"the point of volume {volume.name} was pruned meanwhile", hint="run the command again")
        if kept is not None:
            kept.enter_context(client.keeping(backups, point))
        restored.append(plan.restored(volume, point=PointRef(volume.set_id, point["number"])))
    return restored
