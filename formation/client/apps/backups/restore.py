"""Restores an app: fetches its backup, deletes its VMs, replaces its volumes, and deploys the backup's release.

The app runs until all data has arrived. After an interruption at any step, the same restore can be made again.
"""

from __future__ import annotations

import dataclasses
import time
from base64 import b64decode
from contextlib import ExitStack

from msgspec import UNSET

from formation.api.restores import FETCH_APP_BACKUP
from formation.backup.target.location import Access
from formation.backup.target.record import SavedVolume
from formation.backup.target.restore_messages import FetchBackup, WantedVolume
from formation.client.apps.backups.choice import remember
from formation.client.apps.backups.plan import RestorePlan
from formation.client.apps.backups.platform import converted
from formation.client.apps.deployer import Deployer, SupersededError
from formation.client.apps.planning.planner import plan_release, plan_removal
from formation.client.apps.planning.steps import Plan
from formation.client.apps.progress import Reporter
from formation.client.apps.removal import mark_removed
from formation.client.apps.rollout import Rollout
from formation.client.apps.session import Session
from formation.client.backup_keys import send_keys
from formation.client.backup_sets import get_set
from formation.client.backups.api import Backups
from formation.client.backups.files import sealed_to, unseal
from formation.client.backups.jobs import await_line
from formation.client.backups.lookup import time_text
from formation.client.backups.targets import Targets
from formation.client.images.operations import pull_image
from formation.client.images.session import ImageSession
from formation.client.intents import now_ms
from formation.client.vms.private import send_secrets
from formation.core.codec import decode
from formation.core.errors import ConflictError, DecodeError, NotFoundError
from formation.core.event.copies import BackupImported, PointNamed, Receipt, import_set_id
from formation.core.event.volumes import RestoredVolume, VolumesRestored
from formation.core.model.copies import PointRef
from formation.core.spec.architectures import architecture_field, architecture_of
from formation.core.units import format_size


class Restore:
    """One attempt."""

    def __init__(self, session: Session, plan: RestorePlan, report: Reporter, timeout_s: float | None) -> None:
        self._session, self._plan, self._report, self._timeout_s = session, plan, report, timeout_s
        self._backups = Backups(session.api, lambda: session.signer)
        self._volumes = [volume for volume in plan.found.backup.volumes if volume.name in plan.homes]

    def run(self) -> int:
        """Return the number of the release that runs."""
        self._pull()
        remember(self._session, self._plan.attempt)
        try:
            number = self._apply()
        except (NotFoundError, DecodeError):
            # This backup is damaged or gone.
            remember(self._session, None)
            raise
        remember(self._session, None)
        return number

    def _pull(self) -> None:
        """Get the images for another architecture. If one is missing, nothing has changed yet."""
        plan, digests = self._plan, {}
        images = ImageSession(self._session.api, lambda: self._session.signer).only(plan.conversion.architecture)
        for name, reference in plan.conversion.pulled.items():
            with self._report.task(name, f"pulled {reference}", awaited=f"the pull of {reference}") as on_line:
                digests[name] = pull_image(images, reference, on_line=on_line)["digest"]
        services = tuple(converted(service, plan.conversion, digests) for service in plan.target.services)
        self._plan = dataclasses.replace(plan, target=dataclasses.replace(plan.target, services=services))

    def _apply(self) -> int:
        session, plan = self._session, self._plan
        with ExitStack() as kept:
            restored = self._fetch() if plan.found.source is not None else self._from_cluster(kept)
            # Before the app stops, this proves that the nodes accept them. They expire if they are not used soon.
            self._send_keys(restored)
            self._delete_vms()
            if restored:
                session.submit(VolumesRestored(volumes=tuple(restored)), session.owner)
            self._send_keys(restored)
        observed = session.observe()
        steps = plan_release(plan.target, observed)
        if steps.problems:
            raise ConflictError(f"its volumes are restored, but {steps.problems[0].message}", hint=steps.problems[0].hint)
        rollout = Rollout(
            session,
            self._report,
            plan.target,
            confirmed_losses=(),
            timeout_s=self._timeout_s,
            needs_backups=False,
            command=f"formation app restore {plan.name} --at {time_text(plan.attempt.until_ms)}"
            + f" --platform linux/{plan.conversion.architecture}" * bool(plan.conversion.architecture)
            + " --from LOCATION" * isinstance(plan.found.source, Access),
        )
        return rollout.release(steps, observed, origin=observed.releases[-1].origin if observed.releases else "", rollback_of=0)

    def _fetch(self) -> list[RestoredVolume]:
        session, found, started_s = self._session, self._plan.found, time.monotonic()
        assert found.source is not None
        assert found.keyring is not None
        targets, wanted, restored = Targets(session.api, lambda: session.signer), [], []

        def progress(activity: str, done_bytes: int, total_bytes: int) -> None:
            amount = f", {format_size(done_bytes)} of {format_size(total_bytes)}" if total_bytes else ""
            self._report("waiting", "", f"the backup ({activity}{amount})", since_s=started_s)

        # Any other volume needs a point for its next backups, because no VM takes it now.
        running = (each.spec for each in self._plan.target.services if each.name not in self._plan.target.untouched)
        mounted = {name for spec in running if spec.job is None for name in spec.named_volumes}
        for volume in self._volumes:
            is_here = volume.name in mounted and self._plan.homes[volume.name] == targets.node_id
            keyring = unseal(volume.sealed_keys, self._plan.key, what=volume.name).encode() if is_here else b""
            wanted.append(WantedVolume(name=volume.name, root=volume.root, size_bytes=volume.size_bytes, keyring=keyring))
        request = FetchBackup(
            source=found.source,
            backup=found.name,
            volumes=tuple(wanted),
            images=found.backup.images,
            image_keyring=found.keyring.encode(),
        )
        lines = targets.start(FETCH_APP_BACKUP, body=request)
        for volume, each in zip(self._volumes, wanted, strict=True):
            with self._report.task("", f"fetched volume {volume.name}"):
                if each.keyring:
                    restored.append(self._restored(volume, **await_line(lines, "disk", progress)["disk"]))
                else:
                    receipt = await_line(lines, "receipt", progress)["receipt"]
                    restored.append(self._restored(volume, point=self._import(volume, receipt)))
        with self._report.task("", "fetched its images"):
            await_line(lines, "result", progress)
        return restored

    def _import(self, volume: SavedVolume, receipt: str) -> PointRef:
        session = self._session
        event = BackupImported(
            name=volume.name,
            sealed_keys=sealed_to(unseal(volume.sealed_keys, self._plan.key, what=volume.name), self._backups.own_keys()),
            root=volume.root,
            taken_ms=volume.taken_ms,
            size_bytes=volume.size_bytes,
            image=volume.image,
            only_on=self._restored(volume).only_on,
            receipt=decode(b64decode(receipt), Receipt),
        )
        set_id = session.submit(event, import_set_id(session.owner, volume.root))
        # Without its name it expires, once the volume has a newer point.
        session.submit(PointNamed(number=1, name=""), set_id)
        return PointRef(set_id, 1)

    def _from_cluster(self, kept: ExitStack) -> list[RestoredVolume]:
        restored = []
        for volume in self._volumes:
            backups = self._backups.get(volume.set_id)
            point = next(
                (each for each in backups["points"] if b64decode(each["root"]) == volume.root and each["holders"]), None
            )
            if point is None:
                raise NotFoundError(f"the point of volume {volume.name} was pruned meanwhile", hint="run the command again")
            kept.enter_context(self._backups.keeping(backups, point))
            restored.append(self._restored(volume, point=PointRef(volume.set_id, point["number"])))
        return restored

    def _restored(
        self, volume: SavedVolume, *, point: PointRef | None = None, disk_id: str = "", used_mib: int = 0
    ) -> RestoredVolume:
        users = [each.spec for each in self._plan.target.services if volume.name in each.spec.named_volumes]
        architecture = self._plan.conversion.architecture or next(map(architecture_of, users), volume.architecture)
        return RestoredVolume(
            name=volume.name,
            size_gib=volume.size_gib,
            is_growing=volume.is_growing or UNSET,
            node_id=self._plan.homes[volume.name],
            only_on=next((spec.only_on for spec in users), ()),
            point=point,
            disk_id=disk_id,
            used_mib=used_mib,
            architecture=architecture_field(architecture) or UNSET,
        )

    def _send_keys(self, restored: list[RestoredVolume]) -> None:
        session, plan = self._session, self._plan
        key = plan.key if plan.found.source is None else session.signer.key
        for volume in restored:
            if volume.point is not None:
                send_keys(session.api, get_set(session.api, volume.point.set_id), volume.node_id, key)
        for service in plan.target.services:
            send_secrets(session.api, plan.secrets.get(service.spec.secrets, b""), service.spec.only_on)

    def _delete_vms(self) -> None:
        """Unlike `down`, keep the routes and the networks."""
        session, observed = self._session, self._session.observe()
        removal = plan_removal(observed)
        if observed.number != self._plan.observed.number or removal.losses:
            raise SupersededError(f"{session.name} has changed meanwhile; nothing was restored", hint="run the command again")
        mark_removed(session, observed)
        deployer = Deployer(session, self._report, number=observed.number, timeout_s=self._timeout_s, is_removal=True)
        deployer.apply(Plan(services=removal.services))
        if set() < {vm.spec.name for vm in observed.members() if vm.spec.named_volumes} <= deployer.backed_up:
            self._report("note", "", f"to undo this: formation app restore {session.name} --at {time_text(now_ms())}")
            # That time includes its whole second, in which the next release must not begin.
            time.sleep(1 - now_ms() % 1000 / 1000)
