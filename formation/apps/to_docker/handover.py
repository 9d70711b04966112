"""Carries out a move to Docker: copy the images, stop the app, copy its data, take it down, and start the project there.

Rules:
1. The app never runs on both sides. Docker's containers start only once the app has no VM here.
2. The account's volumes are only read.
3. What Docker or a path had is kept under another name before it is replaced.
4. Until the app is down, a failure removes the new copies, and starts the app here again.
5. From then on Docker may have newer data, so nothing goes back, and a repeated command only starts the project.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field

from msgspec import structs

from formation.apps.deploy.data.move_record import HandoverRecord, has_started, read_handover, write_handover
from formation.apps.deploy.removal import prepare_removal, remove
from formation.apps.deploy.services.lifecycle import start_services, stop_services
from formation.apps.engine.progress import OnProgress, Reporter
from formation.apps.engine.session import AppSession
from formation.apps.from_docker.containers import Containers, await_ports
from formation.apps.from_docker.engine import Docker, mount_flag
from formation.apps.from_docker.guards import despite_errors, locked_project, uninterrupted
from formation.apps.from_docker.objects import Container
from formation.apps.to_docker.compose import LABEL_PREFIX
from formation.apps.to_docker.copying import Copier
from formation.apps.to_docker.destinations import AnonymousVolume, BoundPath, NamedVolume
from formation.apps.to_docker.images import Convert, copy_image
from formation.apps.to_docker.plan import HandoverPlan
from formation.client.vms import maintenance
from formation.client.volumes.api import VolumesWithFiles
from formation.core.errors import ConflictError, FormationError, HostError, InterruptedByUserError, error_from_code

_AGAIN = "run the command again"
_GO_ON = f"To go on, {_AGAIN}."
# A service without a health check has this long to fail.
SETTLE_S = 2.0


@dataclass(slots=True)
class Handover:
    """One attempt to move an app."""

    session: AppSession
    plan: HandoverPlan
    convert: Convert
    on_progress: OnProgress | None
    timeout_s: float | None = None
    """How long each VM may take to stop."""
    kept: dict[str, str] = field(default_factory=dict)
    """Maps each volume or path that has earlier data of Docker, also from earlier attempts, to what that was known as."""
    _record: HandoverRecord | None = None
    _has_stopped: bool = False

    def run(self) -> None:
        """Move the app, or finish an earlier move."""
        rival = ConflictError(f"another command is moving {self.session.name}", hint=f"wait for its end, and {_AGAIN}")
        with locked_project(self.plan.app.directory, rival):
            self._record = read_handover(self.session)
            if self._record != self.plan.record:
                raise rival
            if not self.plan.is_copied:
                self.kept |= self.plan.kept
                self._copy()
                self._take_down()
            outcome = f"{self.session.name} is down here, and Docker has all its data."
            with _explained(f"{outcome} {_GO_ON} To go back, run formation up --from-docker."):
                self._start()

    @property
    def _docker(self) -> Docker:
        return self.plan.compose.docker

    @property
    def _containers(self) -> Containers:
        return Containers(self._docker, self.plan.config.name, self.plan.app)

    @property
    def _helper(self) -> str:
        return f"formation-move-{self.session.name}"

    def _copy(self) -> None:
        plan, report = self.plan, Reporter(self.on_progress)
        with self._undone_on_failure() as undo:
            for image in plan.images:
                copy_image(self._docker, image, self.convert, report, undo)
            self._check_not_in_docker()
            self._remove_leftovers()
            volumes = tuple(sorted({part.volume for each in plan.destinations for part in each.parts}))
            number = plan.observed.number
            self._write(HandoverRecord(phase="copying", release=number, running=plan.running, volumes=volumes, kept=plan.kept))
            self._has_stopped = True
            stop_services(self.session, (), report)
            with self._app_vm_opened(report):
                self._copy_data(report, undo)
            # The images, the containers and the renamed paths must outlast a power cut too, because nothing copies them again.
            os.sync()
            self._check_unchanged()

    def _app_vm_opened(self, report: Reporter) -> AbstractContextManager[object]:
        """Boot the app VM without its services once, and not for each of its volumes."""
        observed, api = self.plan.observed, self.session.api
        holders = {observed.volumes[part.volume].vm_id for each in self.plan.destinations for part in each.parts}
        if observed.app_vm is None or (vm_id := observed.app_vm.record.vm_id) not in holders:
            return nullcontext()
        return maintenance.opened(api, self.session.signer, vm_id, on_tick=lambda _: report("waiting", "", "its volumes"))

    def _take_down(self) -> None:
        """The nodes finish a removal by themselves, so from here on nothing is undone."""
        with uninterrupted(), _explained(f"{self.session.name} is stopped on both sides, and its data is intact. {_GO_ON}"):
            removal = prepare_removal(self.session, volumes=False)
            remove(self.session, removal, yes=False, timeout_s=self.timeout_s, on_progress=despite_errors(self.on_progress))
            self._advance(phase="starting")

    def _remove_leftovers(self) -> None:
        """Remove the incomplete volumes of a killed command, unless a container has been given them since."""
        self._docker.remove_empty(self._helper)
        self._docker.remove_empty(f"{self._helper}-old")
        for name in self._record.incomplete if self._record else ():
            # A volume with a name of the project may have had a container that is gone again, so it is kept like any other.
            if all(each.label != name for each in self.plan.destinations):
                with suppress(HostError):
                    self._docker.run("volume", "rm", name)

    def _copy_data(self, report: Reporter, undo: ExitStack) -> None:
        """Docker's own containers and volumes change as late as possible."""
        destinations, docker = self.plan.destinations, self._docker
        volumes = VolumesWithFiles(self.session.api, lambda: self.session.signer)
        copier = Copier(docker, volumes, report, self._helper, undo, lambda names: self._advance(incomplete=names))
        staged = [path for each in destinations if isinstance(each, BoundPath) and (path := copier.stage_path(each))]
        anonymous = {secrets.token_hex(32): each for each in destinations if isinstance(each, AnonymousVolume)}
        for name, each in anonymous.items():
            copier.fill_volume(each, name, {"com.docker.volume.anonymous": ""})
        named = [each for each in destinations if isinstance(each, NamedVolume)]
        existing = docker.volume_names()
        for volume in named:
            if volume.label in existing:
                size_bytes = self.plan.inventory.sizes_bytes.get(volume.label, 0)
                self._note_kept(copier.keep_volume(volume.label, existing, size_bytes), volume.label)
        self._remove_containers(named, list(anonymous.values()))
        for volume in named:
            docker.run("volume", "rm", volume.label, may_miss=True)
            copier.fill_volume(volume, volume.label, volume.labels)
        for path in staged:
            if (kept := copier.replace_path(path)) is not None:
                self.kept[str(kept)] = path.bound.label
                undo.callback(self.kept.pop, str(kept))
        self._advance(incomplete=())
        self._create_containers(anonymous, undo)

    def _note_kept(self, volume: str, label: str) -> None:
        assert self._record is not None
        self.kept[volume] = label
        self._advance(kept={**self._record.kept, volume: label})

    def _remove_containers(self, named: Sequence[NamedVolume], anonymous: Sequence[AnonymousVolume]) -> None:
        """Remove the containers that have Docker's earlier data. Their anonymous volumes stay."""
        names, labels = {each.label for each in named}, {each.label for each in anonymous}
        for container in self._check_not_in_docker():
            if container.service in self.plan.services or any(mount.name in names for mount in container.volumes):
                self._docker.run("container", "rm", container.id)
                for mount in container.volumes:
                    if (label := f"{container.service}:{mount.destination}") in labels:
                        self._note_kept(mount.name, label)

    def _create_containers(self, anonymous: Mapping[str, AnonymousVolume], undo: ExitStack) -> None:
        """Compose gives a container the anonymous volumes of the one that it replaces, so those get a placeholder first."""
        plan, docker = self.plan, self._docker
        for network in plan.missing_networks:
            docker.run("network", "create", "--", network)
            undo.callback(docker.run, "network", "rm", network, may_miss=True)
        undo.callback(docker.remove_empty, self._helper)
        undo.callback(self._remove_new_containers)
        with docker.empty_image(self._helper):
            for service in sorted({each.service for each in anonymous.values()}):
                self._create_placeholder(service, {name: each for name, each in anonymous.items() if each.service == service})
            plan.compose.create(plan.services)
        mounted = {(each.service, mount.destination, mount.name) for each in self._containers.read() for mount in each.volumes}
        for name, volume in anonymous.items():
            if (volume.service, volume.target, name) not in mounted:
                message = f"Docker has not given {volume.service} its volume at {volume.target}"
                raise ConflictError(message, hint=f"add the line `- {volume.target}` to its volumes, and {_AGAIN}")

    def _create_placeholder(self, service: str, volumes: Mapping[str, AnonymousVolume]) -> None:
        labels = {"project": self.plan.config.name, "service": service, "oneoff": "False"}
        labels |= {"container-number": "1", "config-hash": "placeholder"}
        flags = [f"--label={LABEL_PREFIX}{key}={value}" for key, value in labels.items()]
        flags += [mount_flag("type=volume", f"source={name}", f"target={each.target}") for name, each in volumes.items()]
        self._docker.run("create", "--network=none", "--pull=never", *flags, self._helper, "none")

    def _remove_new_containers(self) -> None:
        """One that something has started stays, and so keeps its volumes."""
        for container in self._containers.read():
            if container.service in self.plan.services and not container.has_started:
                self._docker.run("container", "rm", container.id)

    def _check_not_in_docker(self) -> list[Container]:
        """Return the project's containers, or raise if any has been started since the plan was made."""
        containers = self._containers.read()
        if any(map(self._has_run, containers)):
            hint = f"disable the systemd unit, cron job or manager that starts it, and {_AGAIN}"
            raise ConflictError(f"something has started {self.session.name} in Docker", hint=hint)
        return containers

    def _has_run(self, container: Container) -> bool:
        before = {each.id: each.state.started_at for each in self.plan.inventory.containers}
        return container.state.running or (container.has_started and container.state.started_at != before.get(container.id))

    def _check_unchanged(self) -> None:
        self._check_not_in_docker()
        observed = self.session.observe()
        if has_started(observed) or observed.number != self.plan.observed.number:
            raise ConflictError(f"{self.session.name} was started or updated meanwhile, so the copy is outdated", hint=_AGAIN)

    def _start(self) -> None:
        assert self._record is not None
        if self._record.phase == "done":
            return
        plan, report, containers = self.plan, Reporter(self.on_progress), self._containers
        report("waiting", "", "Docker's containers to start")
        with report.task("", f"started {plan.config.name} in Docker"):
            await_ports([port for each in containers.read() if not each.state.running for port in each.ports])
            plan.compose.start(plan.running or plan.services)
            time.sleep(SETTLE_S)
            containers.await_health(containers.read())
            now = [each for each in containers.read() if each.service in plan.services]
            if failed := sorted({each.service for each in now if each.has_failed}):
                raise HostError(f"{', '.join(failed)} has failed in Docker", hint=plan.compose.command("logs", *failed))
        for container in now:
            if container.health == "starting":
                report("warning", container.service, f"it is not healthy yet; see {plan.compose.command('ps')}")
        self._advance(phase="done")

    @contextmanager
    def _undone_on_failure(self) -> Iterator[ExitStack]:
        undo = ExitStack()
        try:
            yield undo
        except BaseException:
            with uninterrupted():
                outcome = self._undo(undo)
            with _explained(outcome):
                raise

    def _undo(self, undo: ExitStack) -> str:
        """Remove the new copies, start the app here again, and say how that has ended."""
        name, report = self.session.name, Reporter(despite_errors(self.on_progress))
        if self._has_stopped and self._may_run_in_docker():
            stop = self.plan.compose.command("stop")
            return f"{name} is not started here again, because Docker has started it. Run {stop}, and then formation up."
        try:
            undo.close()
        except (FormationError, OSError) as exc:
            report("warning", "", f"not all new copies were removed from Docker: {exc}")
        if not self._has_stopped:
            return f"{name} stays here, as it was."
        try:
            if self.plan.running:
                report("note", "", f"starting {name} here again")
                start_services(self.session, self.plan.running, report, is_restart=False, must_run=False, timeout_s=None)
            self._advance(running=())
        except FormationError as exc:
            return f"{name} could not be started here again ({exc.message}). Its data is intact: formation up"
        return f"{name} stays here, with all its data."

    def _may_run_in_docker(self) -> bool:
        """If the engine does not respond, this command has started nothing there either."""
        with suppress(HostError):
            return any(map(self._has_run, self._containers.read()))
        return False

    def _advance(self, **changes: object) -> None:
        assert self._record is not None
        self._write(structs.replace(self._record, **changes))

    def _write(self, record: HandoverRecord) -> None:
        write_handover(self.session, record)
        self._record = record


@contextmanager
def _explained(outcome: str) -> Iterator[None]:
    """Add to an error or an interruption what it has left."""
    try:
        yield
    except KeyboardInterrupt:
        raise InterruptedByUserError(f"the move was interrupted\n{outcome}", hint=_AGAIN) from None
    except FormationError as exc:
        raise error_from_code(exc.code, f"{exc.message}\n{outcome}", exc.hint) from exc
