"""The client's part of a restore: it opens the backup while the app still runs, signs the rest, and follows it."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial

from msgspec.structs import replace

from formation.api.restores import DamagedFile
from formation.apps.access.plan import apply_access
from formation.apps.backups.catalog import TARGET_FAILURES
from formation.apps.backups.choice import Replaced, last_attempt, remember
from formation.apps.backups.fetch import Fetch, from_cluster
from formation.apps.backups.folders import (
    NOT_RESTORED,
    defer_placing,
    include_folders,
    place_deferred,
    plan_folder_restore,
    stage_folders,
)
from formation.apps.backups.plan import RestorePlan
from formation.apps.backups.platform import converted, is_pulled, with_dependents
from formation.apps.backups.present_folders import offer_present
from formation.apps.backups.replacement import replacement_request
from formation.apps.backups.workflow import KIND, RestoreRequest, run_restore
from formation.apps.engine.arrival import DamagedDataError, StalledDataError, await_data, read_progress
from formation.apps.engine.deployer import SupersededError
from formation.apps.engine.progress import Reporter
from formation.apps.engine.scopes import change_scope
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import Turn
from formation.apps.engine.waiting import ServiceError
from formation.apps.engine.workflows import attach, carry_out, restriction_of, running_change
from formation.apps.planning.observed import Observed
from formation.apps.planning.planner import plan_removal
from formation.apps.planning.targets import event_of
from formation.apps.project.storage import saved_project, store_project
from formation.backup.target.location import Access
from formation.client.backups.folders import replaced_files, replaced_text
from formation.client.backups.targets import Targets
from formation.client.copies import get_set
from formation.client.copies.keys import send_keys
from formation.client.copies.lookup import time_text
from formation.client.images.dockerfile import build_image
from formation.client.images.names import unique_name
from formation.client.images.operations import pull_image
from formation.client.images.session import ImageSession
from formation.client.images.source import source_salt
from formation.client.polling import poll
from formation.client.vms.private import send_secrets
from formation.compose.mapping.grouping.app_vm import APP_VM_BUILD, APP_VM_BUILD_WITH_MODULES
from formation.core.app import Outcome
from formation.core.errors import ConflictError, DecodeError, DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.event.volumes import RestoredVolume
from formation.core.ids import digest_of
from formation.core.spec.layout import options_of
from formation.core.units import format_count


class Restore:
    """One attempt. Afterwards, `plan` says what was restored."""

    def __init__(self, session: AppSession, plan: RestorePlan, report: Reporter, timeout_s: float | None) -> None:
        self._session, self.plan, self._report, self._timeout_s = session, plan, report, timeout_s
        self.damaged_files: list[DamagedFile] = []
        self._transfer_id: str | None = None
        self._known = plan.attempt.replaced
        """What this command knows of an early start, in case another command overwrites the workflow's note."""

    def run(self, on_running: Callable[[], None]) -> int:
        """Return the number of the release that runs, once all data has arrived. `on_running` is called before that wait."""
        try:
            number = self._start()
        except FormationError as exc:
            replaced = self._replaced() if exc.code == ServiceError.code else None
            if replaced is not None:
                self._examine_failure(exc, replaced)
            raise
        replaced = self._replaced() or self._known
        if replaced is not None:
            self._follow_data(replaced, on_running)
        # The app is restored, whether or not this can be told.
        specs = [each.spec for each in self.plan.target.services]
        with suppress(UnavailableError):
            for row in replaced_files(self._session.api, self._session.owner, specs):
                self._report("note", "", replaced_text(row))
        return number

    def _start(self) -> int:
        if (joined := self._join()) is not None:
            return joined
        if self.plan.keeps_data:
            return self._resume()
        self._pull()
        remember(self._session, self.plan.attempt)
        try:
            return self._apply()
        except (NotFoundError, DecodeError):
            # This backup is damaged or gone.
            remember(self._session, None)
            raise

    def _resume(self) -> int:
        """Start the services that the interrupted command has not, on the volumes as they are."""
        observed = self._session.observe()
        if not self.plan.is_partial and observed.releases and observed.releases[-1].outcome is Outcome.APPLIED:
            return observed.number
        self._pull()
        self._send_keys(())
        return self._carry_out(observed, ())

    def _replaced(self) -> Replaced | None:
        """Return what the workflow has noted, unless this restore is complete or another one has begun."""
        attempt = next(poll(partial(last_attempt, self._session)))
        return attempt.replaced if attempt and attempt.replaced and attempt.replaced.content == self.plan.content else None

    def _examine_failure(self, error: FormationError, replaced: Replaced) -> None:
        """Blame a damaged backup if that is the cause. With all of its data, a restore that has failed may start over."""
        progress = read_progress(self._session, replaced.transfer_id)
        if progress is not None and progress["is_damaged"]:
            raise self._damage_error(progress["problem"], replaced) from error
        if progress is None and replaced.is_early:
            remember(self._session, replace(self.plan.attempt, replaced=None))

    def _follow_data(self, replaced: Replaced, on_running: Callable[[], None]) -> None:
        session = self._session
        started_s = time.monotonic()
        volume_ids = next(poll(self._volume_ids))
        if next(poll(partial(read_progress, session, replaced.transfer_id))) is not None:
            self._report("note", "", f"{session.name} runs, and you can use it while the rest of its data arrives")
            next(poll(on_running))
            self._report("note", "", "keep the backup connected until then; Ctrl-C does not stop the transfer")
            self._report(
                "note", "", "meanwhile, what it writes has no copy or backup, and it waits whenever its node is stopped"
            )
        try:
            await_data(session, self._report, replaced.transfer_id)
        except DamagedDataError as exc:
            raise self._damage_error(exc.message, replaced) from exc
        except (StalledDataError, UnavailableError) as exc:
            message = f"the restore of {session.name} is unfinished: {exc.message}"
            raise UnavailableError(message, hint="it goes on as soon as it can; run the command again to follow it") from exc
        if next(poll(self._volume_ids)) != volume_ids:
            raise SupersededError(f"a volume of {session.name} was removed during its restore", hint="formation volume list")
        if self._replaced() is not None:
            remember(session, None)
        self._report("done", "", "all data has arrived and is verified", since_s=started_s)

    def _volume_ids(self) -> set[str]:
        return {row["volume_id"] for row in self._session.volumes() if row["name"] in self.plan.homes}

    def _damage_error(self, problem: str, replaced: Replaced) -> DamagedDataError:
        plan = self.plan
        hints = []
        if replaced.undo_command:
            hints.append(f"go back to the former data: {replaced.undo_command}")
        if plan.found.source is not None:
            hints.append(f"start over with what is intact: {self._repeating_command()} --salvage")
            hints.append("go on, by adding a target that has the same data")
        outcome = f"{plan.name} pauses when it needs that part. Its new writes and any former data are kept."
        return DamagedDataError(
            f"{problem.partition(';')[0]}\n{outcome}",
            hint="; or ".join(hints) or "restore another backup with --at TIME",
        )

    def _pull(self) -> None:
        """Get the images for another architecture. If one is missing, nothing has changed yet."""
        plan = self.plan
        digests = {}
        images = ImageSession(self._session.api, lambda: self._session.signer).only(plan.conversion.architecture)
        for name, reference in plan.conversion.pulled.items():
            with self._report.task(name, f"pulled {reference}", awaited=f"the pull of {reference}") as on_line:
                digests[name] = pull_image(images, reference, on_line=on_line)["digest"]
        needs_modules = any(options_of(service.spec).needs_modules for service in plan.target.services)
        build = APP_VM_BUILD_WITH_MODULES if needs_modules else APP_VM_BUILD
        for name in plan.conversion.app_vms:
            with self._report.task(name, "built its image", awaited=f"the image of {name}") as on_line:
                digests[name] = build_image(images, build, name=unique_name(plan.name, name), on_line=on_line)["digest"]
        services = tuple(converted(service, plan.conversion, digests) for service in plan.target.services)
        self.plan = dataclasses.replace(plan, target=dataclasses.replace(plan.target, services=services))

    def _apply(self) -> int:
        session = self._session
        if self.plan.found.source is None:
            stage_folders(session, self.plan.folders, self._report)
            restored = from_cluster(session, self.plan)
        else:
            restored = self._fetch()
        plan = self.plan
        observed = session.observe()
        if observed.number != plan.observed.number or plan_removal(plan.replaced(observed)).losses:
            raise SupersededError(f"{session.name} has changed meanwhile; nothing was restored", hint="run the command again")
        # The nodes keep them for as long as the workflow lasts.
        self._send_keys(restored)
        include_folders(session, plan.folders)
        offer_present(session, plan.folders.present)
        apply_access(session, plan.access, self._report)
        return self._carry_out(observed, restored)

    def _carry_out(self, observed: Observed, restored: Sequence[RestoredVolume]) -> int:
        session, plan = self._session, self.plan
        request = self._request(observed, restored)
        self._known = request.replaced if request.replaced.is_early else None
        number: int = carry_out(
            session,
            self._report,
            self._run_here,
            kind=KIND,
            request=request,
            scope=change_scope(observed, plan.target, events=request.replacement.events, permits=request.permits),
            after=observed.number,
            only_on=restriction_of([each.spec for each in plan.target.services]),
        )
        self._collect_folder_damage(request)
        return number

    def _request(self, observed: Observed, restored: Sequence[RestoredVolume]) -> RestoreRequest:
        session, plan = self._session, self.plan
        origin = observed.releases[-1].origin if observed.releases else ""
        replacement = replacement_request(
            plan.target,
            observed,
            None if plan.is_partial else event_of(plan.target, observed, session.signer.key, origin=origin),
            restored,
            timeout_s=self._timeout_s,
            command=self._repeating_command(),
            undo_command=self._command_before_time(),
            project="" if plan.is_partial else self._restored_project(),
        )
        here = Targets(session.api, lambda: session.signer).node_id
        number = replacement.release.number
        if plan.attempt.replaced is None:
            replaced = Replaced(
                content=plan.content,
                first_release=number,
                release=number,
                transfer_id=self._transfer_id or "",
                is_early=self._transfer_id is not None,
            )
        else:
            replaced = replace(plan.attempt.replaced, release=number, is_early=True)
        return RestoreRequest(
            identity=self._identity(),
            replacement=replacement,
            placings=() if plan.keeps_data else defer_placing(session, plan.folders, here),
            damaged_count=len(self.damaged_files),
            waiting=plan.conversion.waiting,
            attempt=plan.attempt,
            replaced=replaced,
        )

    def _restored_project(self) -> str:
        """Give the nodes the project files of the backup, and return their digest. The app runs without them too."""
        found = self.plan.found
        if found.source is None:
            return found.backup.release.project or ""
        try:
            project = saved_project(found.backup, [self.plan.key, self._session.signer.key])
        except (DecodeError, DeniedError) as exc:
            self._report("warning", "", f"its Compose files are not restored: {exc.message}")
            return ""
        return "" if project is None else store_project(self._session, project)

    def _run_here(self, turn: Turn) -> int:
        """Run the restore in this process. Without a workflow, it must keep the points, keys and secrets meanwhile."""
        if turn.is_durable:
            return run_restore(turn)
        with ExitStack() as kept:
            if self.plan.found.source is None:
                from_cluster(self._session, self.plan, kept)
            return run_restore(turn, lambda: self._send_keys(turn.request(RestoreRequest).replacement.volumes))

    def _join(self) -> int | None:
        """Follow the same restore if the nodes have been carrying it out since the plan was made."""
        plan = self.plan
        running = running_change(self._session, KIND, RestoreRequest) or plan.running
        if running is None or running[1].identity != self._identity():
            return None
        workflow, request = running
        live = self._session.live_node_ids()
        if not live.issuperset(volume.node_id for volume in request.replacement.volumes):
            # That one waits for a lost machine, and this one can use another.
            return None
        self._report("note", "", "following this restore, which is in progress")
        self._known = request.replaced if request.replaced.is_early else None
        number: int = attach(self._session, self._report, workflow)
        self.plan = dataclasses.replace(plan, conversion=dataclasses.replace(plan.conversion, waiting=request.waiting))
        if request.damaged_count:
            paths = format_count(request.damaged_count, "path")
            self._name_damage({"volume": "", "path": paths, "problem": "the command that began this restore has named them"})
        self._collect_folder_damage(request)
        return number

    def _identity(self) -> str:
        plan, attempt = self.plan, self.plan.attempt
        options = (plan.folder_mode, plan.salvages, plan.conversion.architecture)
        return digest_of(repr((attempt.request, attempt.until_ms, attempt.writer, *options)).encode())

    def _collect_folder_damage(self, request: RestoreRequest) -> None:
        """Get the paths of the damaged files from the node that has placed them. The workflow's public result has none."""
        for placing in request.placings:
            paths = place_deferred(self._session, placing, Reporter(None))
            self.damaged_files += [{"volume": "", "path": path, "problem": NOT_RESTORED} for path in paths]

    def _command_before_time(self) -> str:
        volumes = [f"--volume {name}" for name in self.plan.homes] if self.plan.is_partial else []
        return " ".join([f"formation app restore {self.plan.name}", *volumes, "--at"])

    def _repeating_command(self) -> str:
        plan = self.plan
        command = f"{self._command_before_time()} {time_text(plan.attempt.until_ms)}"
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
        self._transfer_id = fetch.transfer_id
        for file in fetch.damaged_files:
            self._name_damage(file)
        if fetch.damaged_images:
            self._do_without(fetch.damaged_images)
        return restored

    def _plan_folders_again(self) -> None:
        """Plan the host folders for a substitute, because each target has its own snapshots."""
        plan = self.plan
        if not plan.folders.steps:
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
        """Record a damaged file and warn of it at once, because a service may fail on it."""
        self.damaged_files.append(file)
        path = f"{file['volume']}:{file['path']}" if file["volume"] else file["path"]
        self._report("warning", "", f"damaged: {path} ({file['problem']})")

    def _with_alternatives(self, error: FormationError) -> FormationError:
        hints = [error.hint] if error.hint else []
        earlier = self.plan.earlier
        is_damage = isinstance(error, NotFoundError | DecodeError)
        if earlier is not None and (is_damage or earlier.source != self.plan.found.source):
            source = f" --from {earlier.source}" if isinstance(earlier.source, str) else ""
            hints.append(f"restore the backup before it with --at {time_text(earlier.until_ms)}{source}")
        return type(error)(f"{error.message}; nothing was changed", hint="; or ".join(hints))

    def _do_without(self, digests: set[str]) -> None:
        """Pull damaged images again. A service whose registry no longer has the same one waits for the next `up`."""
        session, plan = self._session, self.plan
        lacking = []
        salts = {source_salt(plan.key), source_salt(session.signer.key)}
        for service in plan.target.services:
            if digests.intersection(service.digests) and is_pulled(service, salts):
                images = ImageSession(session.api, lambda: session.signer)
                reference = service.spec.image_name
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

    def _send_keys(self, restored: Sequence[RestoredVolume]) -> None:
        session, plan = self._session, self.plan
        key = plan.key if plan.found.source is None else session.signer.key
        for volume in restored:
            if volume.point is not None:
                send_keys(session.api, get_set(session.api, volume.point.set_id), volume.node_id, key)
        for service in plan.target.services:
            send_secrets(session.api, plan.secrets.get(service.spec.secrets, b""), service.spec.only_on)
