"""Plans `app regroup`, and makes the images that the other layout needs."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from formation.apps.deploy.copied import add_layer, prepare_copied
from formation.apps.deploy.data.history import has_run
from formation.apps.deploy.data.sharing import sharing_questions
from formation.apps.deploy.plan_parts import PlannedRelease, loss_questions
from formation.apps.deploy.proposal import AppPlan
from formation.apps.deploy.sources import Sources
from formation.apps.engine.heartbeat import left_stopped
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.lifecycle import dependencies_of
from formation.apps.planning.observed import service_of
from formation.apps.planning.regrouping import SERVER_SIZE, Regrouping
from formation.apps.planning.release import release_service
from formation.apps.planning.steps import Target
from formation.apps.planning.targets import event_of, target_of_release
from formation.client.images.operations import describe_image
from formation.client.images.session import ImageSession
from formation.client.vm_request import require_level
from formation.compose.definition import AppDefinition, Location, Platforms, ServiceDefinition
from formation.compose.graph import reachable
from formation.compose.mapping import file_server
from formation.compose.mapping.grouping.app_vm import app_vm_service, with_modules
from formation.core.app import Outcome, ServiceRelease, is_auxiliary, volume_paths
from formation.core.errors import ConflictError, NotFoundError
from formation.core.own_names import own_name
from formation.core.spec import Desired
from formation.core.spec.architectures import architecture_of
from formation.core.spec.layout import options_of
from formation.releases import Capability

_PRIVILEGES_NOTE = (
    "privileged and cap_add apply from the next formation up; if a service cannot start without them, "
    "first deploy it with `x-formation: {vm: shared}`"
)


class Regroup:
    """One regrouping of an app. Raises `NotFoundError` or `ConflictError` if the app cannot be regrouped."""

    def __init__(self, session: AppSession, images: ImageSession, *, separates: bool) -> None:
        self._session, self._images, self._separates = session, images, separates
        self._observed = observed = session.observe()
        releases = [each for each in observed.releases if has_run(each)]
        if not releases:
            raise NotFoundError(f"there is no app named {session.name}", hint="formation app list")
        if observed.releases[-1].outcome is Outcome.REMOVED:
            raise ConflictError(f"cannot regroup {session.name}: it is down", hint="deploy it first: formation up")
        if releases[-1].pending_services:
            raise ConflictError(f"cannot regroup {session.name}: it is only partly deployed", hint="complete it: formation up")
        if not separates:
            require_level("an app VM", Capability.APP_VMS.since, session.nodes())
        self._release = releases[-1]
        self._location = Location(Path(session.name), 0)
        self._before = {each.name: each for each in self._release.services}
        self._report: Reporter | None = None
        """Set once the plan is being applied. Until then, no image is made."""
        self._shown_questions: tuple[str, ...] = ()

    def plan(self) -> AppPlan:
        """Return the plan. Nothing is changed."""
        shown = self._plan()
        self._shown_questions = shown.questions
        return dataclasses.replace(shown, regroup_planner=self)

    def plan_with_images(self, report: Reporter) -> AppPlan:
        """Make the images that the other layout needs, and return the plan that has them."""
        self._report = report
        return self._plan().without_questions(self._shown_questions)

    def _plan(self) -> AppPlan:
        session, observed = self._session, self._observed
        regrouping = Regrouping(self._release.services)
        services = self._separated(regrouping) if self._separates else self._gathered(regrouping)
        if tuple(services) != self._release.services:
            regrouping.notes.append("the volumes are backed up first; as in an update, services lose what they wrote elsewhere")
            if not self._separates:
                regrouping.notes.append(_PRIVILEGES_NOTE)
        target = self._target(services, regrouping.notes)
        origin = observed.releases[-1].origin
        # This checks that the release is valid.
        event_of(target, observed, session.signer.key, origin=origin)
        plan, placement = plan_with_placement(session, target, observed)
        risks = sharing_questions(session, AppDefinition(name=session.name, services=()), target, observed, {})
        return AppPlan(
            name=session.name,
            questions=(*loss_questions(plan, observed), *self._volume_questions(), *risks),
            command=f"formation app regroup {session.name}{' --separate' if self._separates else ''}",
            release=PlannedRelease(observed=observed, target=target, plan=plan, placement=placement, origin=origin),
        )

    def _separated(self, regrouping: Regrouping) -> list[ServiceRelease]:
        """Return the services in VMs of their own."""
        return [self._with_layer(each) for each in regrouping.separate(self._new_server)]

    def _gathered(self, regrouping: Regrouping) -> list[ServiceRelease]:
        """Return the services as containers, with an app VM that has the kernel modules which they need."""
        sources = self._sources()
        inits = [name for name, each in self._before.items() if sources.has_own_init(each.spec.image, each.spec.process)]
        equipped = [name for name, each in self._before.items() if sources.has_modules(each.spec.image)]
        gathered = regrouping.gather(self._new_app_vm, with_own_init=inits, with_modules=equipped)
        services = [_without_layer(each) for each in gathered]
        if any(options_of(each.spec).needs_modules for each in services):
            for index, service in enumerate(services):
                if service.spec.is_app_vm and service.name not in equipped:
                    services[index] = self._equip(service)
        return services

    def _target(self, services: Sequence[ServiceRelease], notes: Sequence[str]) -> Target:
        observed = self._observed
        networks = tuple(dict.fromkeys((*self._release.networks, file_server.network_of(observed.name))))
        known = {each.name for each in self._release.services}
        if observed.applied:
            known |= {each.name for each in observed.applied.services}
        orphans = {service_of(vm.spec) for vm in observed.members() if not is_auxiliary(vm.spec)} - known
        target = target_of_release(
            replace(self._release, services=tuple(services), networks=networks), observed, untouched=orphans
        )
        succeeded = target.succeeded | {each.name for each in services if self._has_succeeded(each)}
        if self._release.outcome is not Outcome.APPLIED:
            stopped = frozenset(left_stopped(self._session))
            needed = set[str]()
        else:
            stopped = self._stopped() - succeeded
            needs = dependencies_of(observed)
            # A new VM or container waits for its dependencies without a limit.
            needed = reachable(needs.keys() - stopped - succeeded, needs) & stopped
        started = (f"{name} is stopped, but starts because a running service depends on it" for name in sorted(needed))
        return dataclasses.replace(target, succeeded=succeeded, stopped=stopped - needed, notes=(*notes, *started))

    def _stopped(self) -> frozenset[str]:
        """Return the services that their owner has stopped, with all replicas or by their app VM."""
        vms = [vm for vm in self._observed.members() if not is_auxiliary(vm.spec)]
        running = (vm for vm in vms if Desired.STOPPED not in (vm.spec.desired, self._observed.enclosing(vm).spec.desired))
        return frozenset(service_of(vm.spec) for vm in vms) - {service_of(vm.spec) for vm in running}

    def _volume_questions(self) -> Iterator[str]:
        """Yield a question for each named volume that a service has although no release gives it that."""
        for vm in self._observed.members():
            service = service_of(vm.spec)
            if is_auxiliary(vm.spec) or service not in self._before:
                continue
            attached = volume_paths(vm.spec).keys() & self._observed.volumes.keys()
            for name in sorted(attached - self._released_volumes(service)):
                yield (
                    f"{own_name(vm.spec.name)} would start without volume {name}, which was attached by hand "
                    "(to keep it, mount it in the Compose file as an external volume, and run formation up first)"
                )

    def _released_volumes(self, name: str) -> set[str]:
        """Return the volumes that any release has given a service."""
        volumes: set[str] = set()
        for release in self._observed.releases:
            for service in release.services:
                if service.name == name:
                    volumes.update(volume_paths(service.spec))
        return volumes

    def _has_succeeded(self, job: ServiceRelease) -> bool:
        """Whether a job is one of the last applied release. After an interruption, its VM no longer shows its success."""
        applied = self._observed.applied
        if job.spec.job is None or job.spec.job.schedule or applied is None or applied.number == self._release.number:
            return False
        return any(_is_same_job(job, applied=each) for each in applied.services)

    def _new_app_vm(self, architecture: str) -> ServiceRelease:
        return self._built(app_vm_service(self._session.name, self._location, {}, taken=self._before), architecture)

    def _equip(self, app_vm: ServiceRelease) -> ServiceRelease:
        """Give an app VM the image with the optional modules."""
        wanted = with_modules(app_vm_service(self._session.name, self._location, {}, taken=self._before))
        built = self._built(wanted, architecture_of(app_vm.spec))
        return replace(app_vm, spec=replace(app_vm.spec, image=built.spec.image), source=built.source)

    def _new_server(self, architecture: str) -> ServiceRelease:
        return self._built(file_server.server_service(self._session.name, self._location, SERVER_SIZE), architecture)

    def _built(self, service: ServiceDefinition, architecture: str) -> ServiceRelease:
        service = dataclasses.replace(service, platforms=Platforms(allowed=(architecture,), origin="the app's services"))
        sources = self._sources(service)
        if self._report is not None:
            sources.fetch(self._report)
        return release_service(service, sources.by_service[service.name].resolved())

    def _sources(self, *services: ServiceDefinition) -> Sources:
        app = AppDefinition(name=self._session.name, services=services)
        return Sources(self._session, self._images, app, self._observed, build=False, pull=None)

    def _with_layer(self, service: ServiceRelease) -> ServiceRelease:
        spec = service.spec
        before = self._before.get(service.name, service)
        layer = prepare_copied(
            (), needs_nfs=bool(spec.guest and spec.guest.shared), needs_modules=options_of(before.spec).needs_modules
        )
        if self._report is None or spec.runs_in == before.spec.runs_in or not layer.needs_layer:
            return service
        images = self._images.only(architecture_of(spec))
        with self._report.task(
            service.name, "added kernel modules to its image", awaited=f"the image of {service.name}"
        ) as on_line:
            image = add_layer(images, describe_image(images, spec.image), layer, on_line=on_line)
        return replace(
            service,
            spec=replace(spec, image=image["digest"]),
            base_image=service.base_image or spec.image,
            copied=service.copied or layer.layer_digest,
        )


def _is_same_job(job: ServiceRelease, *, applied: ServiceRelease) -> bool:
    """Whether a job runs the same process, with the same secrets and images, as a service of the applied release."""
    if (job.name, job.spec.secrets, job.spec.process) != (applied.name, applied.spec.secrets, applied.spec.process):
        return False
    return job.bases.items() <= applied.bases.items()


def _without_layer(service: ServiceRelease) -> ServiceRelease:
    """Remove a container's layer if that only adds kernel modules."""
    layers = (prepare_copied((), needs_nfs=True), prepare_copied((), needs_modules=True))
    if not service.spec.runs_in or all(service.copied != layer.layer_digest for layer in layers):
        return service
    return replace(service, spec=replace(service.spec, image=service.base_image), base_image="", copied="")
