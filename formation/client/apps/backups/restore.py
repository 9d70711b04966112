"""Restores an app: fetches its backup, deletes its VMs, replaces its volumes, and deploys the backup's release.

The app runs until all data has arrived. After an interruption at any step, the same restore can be made again.
"""

from __future__ import annotations

import dataclasses
import time
from contextlib import ExitStack, suppress

from formation.api.restores import DamagedFile
from formation.backup.target.location import Access
from formation.client.apps.backups.choice import remember
from formation.client.apps.backups.fetch import Fetch, from_cluster
from formation.client.apps.backups.folders import place_folders, plan_folder_restore, stage_folders
from formation.client.apps.backups.partial import container_stops, kept_app_vms
from formation.client.apps.backups.plan import TARGET_FAILURES, RestorePlan
from formation.client.apps.backups.platform import converted, is_pulled, with_dependents
from formation.client.apps.engine.deployer import Deployer, SupersededError
from formation.client.apps.engine.request import release_request
from formation.client.apps.engine.rollout import Rollout
from formation.client.apps.engine.turn import Turn
from formation.client.apps.planning.containers import detach_volumes
from formation.client.apps.planning.planner import plan_release, plan_removal
from formation.client.apps.planning.steps import Plan
from formation.client.apps.planning.targets import event_of
from formation.client.apps.progress import Reporter
from formation.client.apps.removal import mark_removed
from formation.client.apps.session import Session
from formation.client.backup_keys import send_keys
from formation.client.backup_sets import get_set
from formation.client.backup_sets.lookup import time_text
from formation.client.images.dockerfile import build_image
from formation.client.images.names import unique_name
from formation.client.images.operations import pull_image
from formation.client.images.session import ImageSession
from formation.client.images.source import source_salt
from formation.client.intents import now_ms
from formation.client.vms.private import send_secrets
from formation.client.volumes import Volumes
from formation.compose.mapping.grouping.app_vm import APP_VM_BUILD
from formation.core.errors import ConflictError, DecodeError, FormationError, NotFoundError
from formation.core.event.volumes import RestoredVolume, VolumesRestored


class Restore:
    """One attempt. Afterwards, `plan` says what was restored."""

    def __init__(self, session: Session, plan: RestorePlan, report: Reporter, timeout_s: float | None) -> None:
        self._session, self.plan, self._report, self._timeout_s = session, plan, report, timeout_s
        self.damaged_files: list[DamagedFile] = []

    def run(self) -> int:
        """Return the number of the release that runs."""
        self._pull()
        remember(self._session, self.plan.attempt)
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
        plan, digests = self.plan, {}
        images = ImageSession(self._session.api, lambda: self._session.signer).only(plan.conversion.architecture)
        for name, reference in plan.conversion.pulled.items():
            with self._report.task(name, f"pulled {reference}", awaited=f"the pull of {reference}") as on_line:
                digests[name] = pull_image(images, reference, on_line=on_line)["digest"]
        for name in plan.conversion.app_vms:
            with self._report.task(name, "built its image", awaited=f"the image of {name}") as on_line:
                digests[name] = build_image(images, APP_VM_BUILD, name=unique_name(plan.name, name), on_line=on_line)["digest"]
        services = tuple(converted(service, plan.conversion, digests) for service in plan.target.services)
        self.plan = dataclasses.replace(plan, target=dataclasses.replace(plan.target, services=services))

    def _apply(self) -> int:
        session, plan = self._session, self.plan
        with ExitStack() as kept:
            restored = self._fetch() if plan.found.source is not None else from_cluster(session, plan, kept)
            # Before the app stops, this proves that the nodes accept them. They expire if they are not used soon.
            self._send_keys(restored)
            self._delete_vms()
            if restored:
                session.submit(VolumesRestored(volumes=tuple(restored)), session.owner)
            for path in place_folders(session, self.plan.folders, self._report):
                self._name_damage({"volume": "", "path": path, "problem": "it was not restored"})
            self._send_keys(restored)
        return self._deploy()

    def _deploy(self) -> int:
        session, plan, observed = self._session, self.plan, self._session.observe()
        if plan.is_partial and all(each.name in plan.target.untouched for each in plan.target.services):
            return observed.number
        steps = plan_release(plan.target, observed)
        if steps.problems:
            raise ConflictError(f"its volumes are restored, but {steps.problems[0].message}", hint=steps.problems[0].hint)
        origin = observed.releases[-1].origin if observed.releases else ""
        event = None if plan.is_partial else event_of(plan.target, observed, session.signer.key, origin=origin)
        request = release_request(plan.target, observed, event, timeout_s=self._timeout_s, command=self._repeating_command())
        return Rollout(Turn(session, self._report, b""), request).run()

    def _command(self, at_ms: int) -> str:
        volumes = [f"--volume {name}" for name in self.plan.homes] if self.plan.is_partial else []
        return " ".join([f"formation app restore {self.plan.name}", *volumes, f"--at {time_text(at_ms)}"])

    def _repeating_command(self) -> str:
        plan, command = self.plan, self._command(self.plan.attempt.until_ms)
        if plan.conversion.architecture:
            command += f" --platform linux/{plan.conversion.architecture}"
        if isinstance(plan.found.source, Access):
            command += " --from LOCATION"
        if plan.folder_mode != "missing":
            command += f" --folders {plan.folder_mode}"
        return f"{command} --salvage" if plan.salvages else command

    def _fetch(self) -> list[RestoredVolume]:
        """Fetch the backup from the first target that can provide it."""
        confirmed = self.plan.found
        while True:
            fetch = Fetch(self._session, self.plan, self._report)
            try:
                if self.plan.found is not confirmed:
                    self._plan_folders_again()
                # Folders come first, because an image that nothing uses yet may be collected.
                stage_folders(self._session, self.plan.folders, self._report)
                restored = fetch.run()
                break
            except TARGET_FAILURES as exc:
                if not self.plan.substitutes:
                    raise self._with_alternatives(exc) from exc
                self.plan, warning = self.plan.at_next_target(exc)
                self._report("warning", "", warning)
        for file in fetch.damaged_files:
            self._name_damage(file)
        if fetch.damaged_images:
            self._do_without(fetch.damaged_images)
        return restored

    def _plan_folders_again(self) -> None:
        """Each target has its own snapshots."""
        if not (plan := self.plan).folders.steps:
            return
        folders = plan_folder_restore(
            self._session,
            plan.found,
            plan.target.services,
            plan.observed,
            mode=plan.folder_mode,
            salvages=plan.salvages,
            created=plan.folders.created,
        )
        if unconfirmed := set(folders.questions).difference(plan.questions):
            message = f"the backup at {plan.source} differs: {min(unconfirmed)}; nothing was changed"
            raise ConflictError(message, hint=f"run the command again with --from {plan.source}")
        self.plan = dataclasses.replace(plan, folders=folders)

    def _name_damage(self, file: DamagedFile) -> None:
        """A service may fail on the file, so it is named before that starts."""
        self.damaged_files.append(file)
        path = f"{file['volume']}:{file['path']}" if file["volume"] else file["path"]
        self._report("warning", "", f"damaged: {path} ({file['problem']})")

    def _with_alternatives(self, error: FormationError) -> FormationError:
        hints, earlier = [error.hint], self.plan.earlier
        is_damage = isinstance(error, NotFoundError | DecodeError)
        if earlier is not None and (is_damage or earlier.source != self.plan.found.source):
            source = f" --from {earlier.source}" if isinstance(earlier.source, str) else ""
            hints.append(f"restore the backup before it with --at {time_text(earlier.until_ms)}{source}")
        return type(error)(f"{error.message}; nothing was changed", hint="; or ".join(filter(None, hints)))

    def _do_without(self, digests: set[str]) -> None:
        """Pull damaged images again. A service whose registry no longer has the same one waits for the next `up`."""
        session, plan, lacking = self._session, self.plan, []
        salts = {source_salt(plan.key), source_salt(session.signer.key)}
        for service in plan.target.services:
            if digests.intersection(service.digests) and is_pulled(service, salts):
                images, reference = ImageSession(session.api, lambda: session.signer), service.spec.image_name
                task = self._report.task(service.name, f"pulled {reference}", awaited=f"the pull of {reference}")
                with suppress(FormationError), task as on_line:
                    digests = digests - {pull_image(images, reference, on_line=on_line)["digest"]}
            if digests.intersection(service.digests):
                self._report("warning", service.name, f"damaged: its image {service.spec.image_name}")
                lacking.append(service.name)
        waiting = plan.conversion.waiting | with_dependents(lacking, plan.target.services)
        self.plan = dataclasses.replace(
            plan,
            conversion=dataclasses.replace(plan.conversion, waiting=waiting),
            target=dataclasses.replace(plan.target, untouched=plan.target.untouched | waiting),
        )

    def _send_keys(self, restored: list[RestoredVolume]) -> None:
        session, plan = self._session, self.plan
        key = plan.key if plan.found.source is None else session.signer.key
        for volume in restored:
            if volume.point is not None:
                send_keys(session.api, get_set(session.api, volume.point.set_id), volume.node_id, key)
        for service in plan.target.services:
            send_secrets(session.api, plan.secrets.get(service.spec.secrets, b""), service.spec.only_on)

    def _delete_vms(self) -> None:
        """Unlike `down`, keep the routes and the networks."""
        session, observed = self._session, self.plan.replaced(self._session.observe())
        removal = plan_removal(observed)
        if observed.number != self.plan.observed.number or removal.losses:
            raise SupersededError(f"{session.name} has changed meanwhile; nothing was restored", hint="run the command again")
        if not self.plan.is_partial:
            mark_removed(session, observed)
        deployer = Deployer(session, self._report, number=observed.number, timeout_s=self._timeout_s, is_removal=True)
        stops = container_stops(session.observe(), self.plan.target) if self.plan.is_partial else ()
        deployer.apply(Plan(first=stops, services=removal.services))
        holders = {vm.spec.name for vm in observed.members() if vm.spec.named_volumes}
        if self.plan.is_partial:
            holders |= self._detach_volumes(deployer)
        if set() < holders <= deployer.backed_up:
            self._report("note", "", f"to undo this: {self._command(now_ms())}")
            # That time includes its whole second, in which the next release must not begin.
            time.sleep(1 - now_ms() % 1000 / 1000)

    def _detach_volumes(self, deployer: Deployer) -> set[str]:
        """Take the volumes from the app VMs that stay, and return the names of the VMs that had any."""
        session, observed, holders = self._session, self._session.observe(), set()
        for vm in kept_app_vms(observed, self.plan.target):
            if names := [name for name in vm.spec.named_volumes if name in self.plan.homes]:
                deployer.apply(Plan(first=tuple(detach_volumes(vm, names, is_required=False))))
                holders.add(vm.spec.name)
            # A VM cannot get a volume whose earlier file it still has, also after an interrupted attempt.
            for name in self.plan.homes:
                if name in observed.volumes and observed.volumes[name].node_id == vm.node_id:
                    Volumes(session.api, lambda: session.signer).wait_released(name)
        return holders
