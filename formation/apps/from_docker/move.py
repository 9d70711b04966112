"""Carries out a move: copy the images, stop the project in Docker, create the app stopped, fill its volumes, and start it.

Rules:
1. The app never runs on both sides, because host folders and file servers are the same for both.
2. Docker's volumes are only read. Of its containers, only the state and the restart policy change, and a failure restores them.
3. A copy is used only if it is complete, and no container has run since.
4. A volume in which a service may have run here is never deleted or overwritten. Its file is retained before a new copy.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from msgspec import structs

from formation.apps.deploy.apply_plan import apply_plan, made_ready
from formation.apps.deploy.data.move_record import FormerContainer, MoveRecord, read_move, write_move
from formation.apps.deploy.plan_files import plan_files
from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.removal import prepare_removal, remove
from formation.apps.engine.deployer import SupersededError
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.session import AppSession
from formation.apps.from_docker.containers import Containers
from formation.apps.from_docker.guards import despite_errors, locked_project, uninterrupted
from formation.apps.from_docker.objects import Container, Inventory
from formation.apps.from_docker.survey import VolumeCopy, separations
from formation.client.images.session import ImageSession
from formation.client.trees.archive import Archive
from formation.client.volumes.api import VolumesWithFiles
from formation.core.app import Outcome
from formation.core.errors import ConflictError, FormationError, InterruptedByUserError, error_from_code
from formation.core.units import format_count, format_size

_AGAIN = "run the command again"


def has_run_since(record: MoveRecord, containers: Sequence[Container]) -> bool:
    """Whether any container has run after the move had stopped them."""
    started = {key: each.started_at for key, each in record.containers.items()}
    return any(each.state.running or each.state.started_at != started.get(each.id) for each in containers)


@dataclass(slots=True)
class Move:
    """A planned move, which a plan keeps as its `DockerMove`."""

    session: AppSession
    images: ImageSession
    containers: Containers
    inventory: Inventory
    record: MoveRecord | None
    copies: Sequence[VolumeCopy] = ()
    filled: Sequence[str] = ()
    """The volumes that get a copy, or the files of a bind mount."""
    outdated: Sequence[str] = ()
    """Those of them that have data already."""
    is_copied: bool = False
    """A killed command has filled the volumes, so only the start is left."""

    def apply(self, shown: AppPlan, *, yes: bool, timeout_s: float | None, on_progress: OnProgress | None) -> tuple[int, bool]:
        """Apply the plan as a move. It takes and returns what `apply_plan` does."""
        if self.is_copied:
            return self._finish(shown, yes=yes, timeout_s=timeout_s, on_progress=on_progress)
        return self._run(shown, yes=yes, timeout_s=timeout_s, on_progress=on_progress)

    def _run(self, shown: AppPlan, *, yes: bool, timeout_s: float | None, on_progress: OnProgress | None) -> tuple[int, bool]:
        """Move the project from the beginning."""
        report = Reporter(on_progress)
        app = self.containers.app

        def deploy(stopped: frozenset[str]) -> int:
            assert ready.files is not None
            # Each plan reads the bind mounts again.
            plan = plan_files(self.session, self.images, app, replace(ready.files.request, stopped=stopped), ready.sources)
            plan = replace(plan.without_questions(shown.questions), command=shown.command)
            return apply_plan(self.session, plan, yes=yes, needs_backups=False, timeout_s=timeout_s, on_progress=on_progress)[0]

        with self._exclusive():
            ready, observed = made_ready(self.session, shown, report, yes=yes)
            former = self._former_containers()
            self._write(MoveRecord(phase="copying", release=observed.number + 1, containers=former, volumes=tuple(self.filled)))
            new_volumes = [name for name in self.filled if name not in observed.volumes]
            with self._undone_on_failure(on_progress, new_volumes=new_volumes):
                self._prepare_volumes(shown, on_progress)
                self._stop_containers(report)
                deploy(stopped=frozenset(service.name for service in app.services))
                for copy in self.copies:
                    self._copy(copy, report)
                self._check_still_stopped()
                self._advance(phase="starting")
                number = deploy(stopped=frozenset())
            self._conclude(report)
        return number, True

    def _finish(
        self, shown: AppPlan, *, yes: bool, timeout_s: float | None, on_progress: OnProgress | None
    ) -> tuple[int, bool]:
        """Start an app whose volumes a killed command has filled."""
        report = Reporter(on_progress)
        with self._exclusive():
            ready, _ = made_ready(self.session, shown, report, yes=yes)
            with self._undone_on_failure(on_progress, new_volumes=()):
                self._check_still_stopped()
                number, _ = apply_plan(
                    self.session, ready, yes=yes, needs_backups=True, timeout_s=timeout_s, on_progress=on_progress
                )
            self._conclude(report)
        return number, True

    @property
    def _volumes(self) -> VolumesWithFiles:
        return VolumesWithFiles(self.session.api, lambda: self.session.signer)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        """A second command would take the work of the first for the remains of a killed one."""
        rival = ConflictError(f"another command is moving {self.session.name}", hint=f"wait for its end, and {_AGAIN}")
        with locked_project(self.containers.app.directory, rival):
            if read_move(self.session) != self.record:
                raise rival
            yield

    def _former_containers(self) -> dict[str, FormerContainer]:
        """Return what a failure goes back to. After a kill, that is what the killed command had found."""
        containers = self.containers.read()
        if {each.id for each in containers} != {each.id for each in self.inventory.containers}:
            raise ConflictError("Docker has other containers than when this plan was made; nothing was changed", hint=_AGAIN)
        earlier = self.record.containers if self.record and self.record.phase in ("copying", "starting") else {}
        former = {}
        for container in containers:
            before = earlier.get(container.id)
            former[container.id] = FormerContainer(
                was_running=container.state.running or (before is not None and before.was_running),
                restart=container.restart if before is None else before.restart,
                started_at=container.state.started_at,
            )
        return former

    def _prepare_volumes(self, shown: AppPlan, on_progress: OnProgress | None) -> None:
        self._take_down(on_progress)
        for name in self.outdated:
            self._volumes.wait_released(name)
            self._volumes.recover_empty(name)
        for volume in self.containers.app.volumes:
            if volume.is_external and volume.name in self.filled and volume.name not in shown.observed.volumes:
                grows = any(volume.name in each.spec.growing_disks for each in shown.target.services)
                self._volumes.create(volume.name, None if grows else volume.size_gib)

    def _stop_containers(self, report: Reporter) -> None:
        assert self.record is not None
        report("waiting", "", "Docker's containers to stop")
        with report.task("", f"stopped {self.inventory.project} in Docker"):
            self.containers.stop()
        # One that keeps failing has started again since it was read.
        started = {each.id: each.state.started_at for each in self.containers.read()}
        former = self.record.containers.items()
        self._advance(containers={key: structs.replace(each, started_at=started.get(key, "")) for key, each in former})

    def _copy(self, copy: VolumeCopy, report: Reporter) -> None:
        started_s = time.monotonic()
        reader = f"formation-move-{self.session.name}"
        try:
            with self.containers.docker.volume_archive(copy.source, copy.subpath, reader=reader) as file:
                result = self._volumes.import_files(
                    copy.destination,
                    # The owner and mode of an empty volume matter too.
                    Archive(file, "Docker's archive", may_be_empty=True),
                    replaces=True,
                    on_progress=lambda progress: report("waiting", "", f"{copy.label} ({progress})", since_s=started_s),
                )
        except FormationError as exc:
            hint = f"check the space in formation node list, and {_AGAIN}"
            raise error_from_code(exc.code, f"cannot copy the volume {copy.label}: {exc.message}", hint) from exc
        totals = f"{format_count(result.file_count, 'file')}, {format_size(result.size_bytes)}"
        report("done", "", f"copied the volume {copy.label} ({totals})", since_s=started_s)

    def _check_still_stopped(self) -> None:
        assert self.record is not None
        if has_run_since(self.record, self.containers.read()):
            message = f"something has started {self.inventory.project} in Docker again, so the copy is outdated"
            raise ConflictError(message, hint=f"disable the systemd unit, cron job or manager that starts it, and {_AGAIN}")

    def _conclude(self, report: Reporter) -> None:
        self._advance(phase="done")
        for text in separations(self.inventory):
            report("warning", "", text)

    @contextmanager
    def _undone_on_failure(self, on_progress: OnProgress | None, *, new_volumes: Sequence[str]) -> Iterator[None]:
        try:
            yield
        except SupersededError as exc:
            raise SupersededError(f"{exc.message}\nIt stays stopped in Docker.", hint=exc.hint) from exc
        except BaseException as exc:
            with uninterrupted():
                outcome = self._undo(despite_errors(on_progress), new_volumes)
            if isinstance(exc, KeyboardInterrupt):
                raise InterruptedByUserError(f"the move was interrupted\n{outcome}", hint=_AGAIN) from None
            if isinstance(exc, FormationError):
                # What a failed release says about the VMs that it has left no longer holds.
                cause = exc.message.partition("\nRelease ")[0]
                raise error_from_code(exc.code, f"{cause}\n{outcome}", exc.hint) from exc
            raise

    def _undo(self, on_progress: OnProgress, new_volumes: Sequence[str]) -> str:
        """Go back to Docker, and say how that has ended."""
        assert self.record is not None
        name = self.session.name
        may_have_run = self.record.phase == "starting"
        Reporter(on_progress)("note", "", "going back to Docker")
        try:
            self._take_down(on_progress)
            # From here on, a repeated command copies again, and still knows which containers ran.
            self._advance(phase="copying", release=self.session.observe().number)
        except FormationError as exc:
            if may_have_run:
                return (
                    f"{name} stays stopped in Docker, because it may still run here ({exc.message}). "
                    f"To go on, {_AGAIN}. To go back, run formation down -p {name}, and then docker compose start."
                )
            is_down = False
        else:
            is_down = True
        try:
            self.containers.restore(self.record.containers)
        except FormationError as exc:
            return f"{name} could not be started in Docker again ({exc.message}). Its data is intact: docker compose start"
        if is_down:
            self._tidy(() if may_have_run else new_volumes)
        kept = " What it has written here stays in its volumes." if may_have_run and self.record.volumes else ""
        return f"{name} is back in Docker, as it was.{kept}"

    def _tidy(self, unused_volumes: Sequence[str]) -> None:
        with suppress(FormationError):
            self._advance(phase="undone")
            for name in sorted(self.session.observe().volumes.keys() & unused_volumes):
                self._volumes.remove(self._volumes.wait_released(name).name)

    def _take_down(self, on_progress: OnProgress | None) -> None:
        removal = prepare_removal(self.session, volumes=False)
        releases = removal.observed.releases
        if removal.vms or (releases and releases[-1].outcome is not Outcome.REMOVED):
            remove(self.session, removal, yes=False, timeout_s=None, on_progress=on_progress)

    def _advance(self, **changes: object) -> None:
        assert self.record is not None
        self._write(structs.replace(self.record, **changes))

    def _write(self, record: MoveRecord) -> None:
        write_move(self.session, record)
        self.record = record
