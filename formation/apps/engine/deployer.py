"""Applies a plan's steps.

Services proceed in parallel without threads: each is a generator, and one loop polls the VMs and resumes those that wait. So
an interruption takes effect at once, and nothing is submitted after it. Before each step, the deployer checks that no other
release has been recorded meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import KW_ONLY, dataclass, field, replace

import msgspec
from msgspec import UNSET

from formation.apps.engine.effects import Effects
from formation.apps.engine.guest_trees import DataSteps
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_app
from formation.apps.engine.release_backups import ReleaseBackups
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import LateError, ServiceError, Wait, Waiter
from formation.apps.planning import steps
from formation.apps.planning.observed import ObservedVm, service_of
from formation.apps.planning.release import request_for
from formation.apps.planning.steps import Plan, ServicePlan, Step
from formation.client.polling import POLL_INTERVAL_S, poll
from formation.client.vm_request import desire_of, nodes_older_than
from formation.client.vms.updates import redefine
from formation.client.volumes import RELEASE_TIMEOUT_S
from formation.core.app import Outcome
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError
from formation.core.event import ClaimMade, ClaimReleased, VmDeleted, VmDesired
from formation.core.event.jobs import JobSkipped
from formation.core.event.volumes import VolumeAttached, VolumeCreated, VolumeKept
from formation.core.model.copies import RESTORING
from formation.core.model.ingress import publication_note
from formation.core.model.vm_networks import Aliases, Association, Network, network_key
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.trial import TRIAL_TIMEOUT_S_MAX, TRIAL_TIMEOUT_S_OPEN
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase, VmSpec, definition_of
from formation.releases import Capability

# A point can fail because its guest is just ending or restarting.
POINT_ATTEMPT_COUNT = 3
POINT_PAUSE_S = 2.0
# On a slow machine, polls must leave most of the CPU to the node and the services that they wait for.
PAUSE_FACTOR, PAUSE_S_MAX = 4, 2.0
_LEFT_TO_NODES = (steps.Action.CREATE, steps.Action.WAIT, steps.Action.KEEP)
_BACKUP_HINT = "to go on without a backup, add --ignore-backup-failure, or ignore_backup_failure=True in Python"


class SupersededError(ConflictError):
    """Someone else has deployed or removed the app meanwhile."""


def check_is_newest(session: AppSession, number: int, *, is_removal: bool = False) -> None:
    """Raise `SupersededError` if the app has another newest release, or has been taken down."""
    name = session.name
    app = get_app(session.api, session.owner, name)
    newest, outcome = (app.releases[-1].number, app.releases[-1].outcome) if app else (0, Outcome.REMOVED)
    if newest > number or (newest < number and app is not None):
        message = f"release {newest} of {own_name(name)} was started elsewhere and has taken over, so this command stopped"
        raise SupersededError(message, hint=f"formation app history {name}")
    if outcome is Outcome.REMOVED and not is_removal:
        raise SupersededError(
            f"{own_name(name)} was taken down meanwhile, so this command stopped", hint=f"formation app history {name}"
        )


@dataclass(eq=False)
class Deployer:
    """Applies plans on behalf of one release.

    Args:
      is_first: there is no release to go back to, so services that are late are left to their nodes.
      needs_backups: a required point that fails is an error.
      watched: see `Target`.
      beat: called often while the deployer works.
    """

    session: AppSession
    report: Reporter
    _: KW_ONLY
    number: int
    timeout_s: float | None = None
    is_removal: bool = False
    is_first: bool = False
    needs_backups: bool = False
    watched: frozenset[str] = frozenset()
    beat: Callable[[], None] = lambda: None
    effects: Effects = field(default_factory=Effects)

    def __post_init__(self) -> None:
        self._waiter = Waiter(self.session, self.report, self.timeout_s)
        self._waiter.watched.update(self.watched)
        self._data = DataSteps(self.session, self._waiter, self.report, self.beat, self.effects)
        self._backups = ReleaseBackups(self.session, self.report, self.number, self.beat, self.effects)
        self._poll_took_s = 0.0
        self.skipped: list[str] = []
        """The services of a first release that were neither changed nor left to their nodes."""
        self.backed_up: set[str] = set()
        """The VMs of which it has taken any point."""

    def apply(self, plan: Plan) -> None:
        """Apply a plan. If a service fails, no further one begins, and those that have begun are finished first.

        Raises:
          ServiceError: a service did not become healthy.
          SupersededError: another release was recorded.
          FormationError: a step was rejected, a backup failed, or the node is unreachable.
        """
        self._waiter.failed.clear()
        self._poll()
        self._run([ServicePlan(name="", action=steps.Action.CHANGE, steps=plan.first)], is_serial=True)
        self._run(plan.services, is_serial=plan.is_serial)
        self._run([ServicePlan(name="", action=steps.Action.CHANGE, steps=plan.last)], is_serial=True)

    def check_is_newest(self) -> None:
        """Raise `SupersededError` if the app has a newer release, or has been taken down."""
        check_is_newest(self.session, self.number, is_removal=self.is_removal)

    def _run(self, services: Sequence[ServicePlan], *, is_serial: bool) -> None:
        waiting = list(services)
        running: dict[str, Iterator[str]] = {}
        failures: list[FormationError] = []
        started_s = time.monotonic()
        while running or (waiting and not failures):
            for service in list(waiting) if not failures else ():
                unfinished = {*running, *(other.name for other in waiting)}
                begun = service.needs_only_start & running.keys()
                unfinished -= {name for name in begun if self._has_booted(name)}
                if not service.after & unfinished and not (is_serial and running):
                    waiting.remove(service)
                    running[service.name] = self._service(service)
            awaited = []
            for name, task in list(running.items()):
                try:
                    awaited.append(next(task))
                except StopIteration:
                    del running[name]
                except (SupersededError, UnavailableError):
                    raise
                except FormationError as exc:
                    del running[name]
                    failures.append(exc)
                    if not isinstance(exc, LateError):
                        self._waiter.failed.add(name)
                    self.report("failed", name, exc.message.partition("\n")[0], since_s=started_s)
            if awaited:
                self.report("waiting", "", ", ".join(awaited), since_s=started_s)
                self._poll_later()
        if failures:
            error = next((each for each in failures if not isinstance(each, LateError)), failures[0])
            if self.is_first and isinstance(error, LateError):
                self._leave_to_nodes(waiting)
            elif self.is_first and isinstance(error, ServiceError):
                self._create_stopped(waiting)
            raise error

    def _check_not_failing(self, service: str) -> None:
        for vm in self._members(service):
            if vm.is_current and vm.is_failing:
                raise ServiceError(f"{own_name(vm.spec.name)} has a problem: {vm.reason}")

    def _has_booted(self, service: str) -> bool:
        return any(vm.has_booted for vm in self._members(service))

    def _members(self, service: str) -> list[ObservedVm]:
        member = AppMember(app=self.session.name, service=service)
        return [vm for vm in self._waiter.vms.values() if vm.spec.app == member]

    def _leave_to_nodes(self, services: Sequence[ServicePlan]) -> None:
        """Create the VMs that were to follow a late one. A node delays a first boot until its dependencies hold."""
        for service in services:
            if service.action not in _LEFT_TO_NODES or service.after.intersection(self.skipped):
                self.skipped.append(service.name)
                continue
            for _ in self._each(step for step in service.steps if not isinstance(step, steps.AwaitVm | steps.AwaitReplicas)):
                self._poll_later()

    def _create_stopped(self, services: Sequence[ServicePlan]) -> None:
        """As in Docker, the services behind a failed one exist, but have not started. One that awaits its data is left out."""
        for service in services:
            if service.action is steps.Action.CREATE and not any(isinstance(step, steps.SendData) for step in service.steps):
                with suppress(ConflictError, NotFoundError):
                    for step in (each for each in service.steps if isinstance(each, steps.CreateVm)):
                        self._poll(is_checked=True)
                        self._create(replace(step, is_stopped=True))

    def _service(self, service: ServicePlan) -> Wait:
        try:
            for awaited in self._each(service.steps, is_patient=self.is_first or not service.action.is_update):
                if service.is_optional:
                    self._check_not_failing(service.name)
                yield awaited
        except ServiceError as exc:
            if not service.is_optional:
                raise
            cause = exc.message.partition("\n")[0]
            self.report("warning", service.name, f"{cause}; no service requires it, so the release goes on")

    def _poll_later(self) -> None:
        time.sleep(max(POLL_INTERVAL_S, min(PAUSE_FACTOR * self._poll_took_s, PAUSE_S_MAX)))
        started_s = time.monotonic()
        self._poll(is_checked=True)
        self._poll_took_s = time.monotonic() - started_s

    def _poll(self, *, is_checked: bool = False) -> None:
        def read() -> None:
            self._waiter.poll()
            # After the poll, so that what another release did is never mistaken for a failure of this one.
            if is_checked:
                self.check_is_newest()
            self.beat()

        next(poll(read))

    def _each(self, all_steps: Iterable[Step], *, is_patient: bool = False) -> Wait:
        for step in all_steps:
            self._poll(is_checked=True)
            yield from self._apply(step, is_patient=is_patient) or ()

    def _apply(self, step: Step, *, is_patient: bool) -> Wait | None:
        session = self.session
        match step:
            case steps.CreateNetwork():
                self._do(
                    f"created network {session.own_network(step.name)}", lambda: self.session.put(network_key(step.name), b"")
                )
            case steps.RemoveNetwork():
                self._remove_network(step.name)
            case steps.CreateVolume():
                event = VolumeCreated(name=step.name, size_gib=step.size_gib, is_growing=step.is_growing or UNSET)
                self._do(f"created volume {session.own_volume(step.name)}", lambda: session.submit(event, session.owner))
            case steps.CreateVm():
                self._create(step)
            case steps.ChangeVm():
                session.submit(step.event, self._vm(step.name).record.vm_id)
            case steps.AttachVolume():
                return self._attach(step)
            case steps.RedefineVm():
                self._redefine(step)
            case steps.SendData():
                return self._data.send(step)
            case steps.FetchData():
                return self._data.fetch(step)
            case steps.StopVm():
                return self._stop(step.name)
            case steps.StartVm():
                vm = self._vm(step.name)
                if step.is_restart or vm.needs_start:
                    self._desire(vm, Desired.RUNNING, is_restart=step.is_restart)
            case steps.AwaitVm():
                return self._waiter.ready(
                    step.spec,
                    must_serve=step.must_serve,
                    is_needed=step.is_needed,
                    healthy_for=step.healthy_for,
                    is_patient=is_patient,
                )
            case steps.AwaitReplicas():
                return self._waiter.replicas(step.spec, is_patient=is_patient)
            case steps.TakePoint():
                self._take_point(step)
            case steps.DeleteVm():
                self._delete(step.name)
            case steps.AdoptVolumes():
                return self._adopt(step)
            case steps.SetAliases():
                target = step.name if step.is_service else self._vm(step.name).record.vm_id
                entry = Aliases(Network(session.owner, step.network), target, step.names)
                self.session.put(entry.key, entry.value if step.names else None)
            case steps.SetRoute(key=key, to=None):
                self._do(f"unpublished {key}", lambda: session.submit(ClaimReleased(), f"ingress/{key}"))
            case steps.SetRoute(key=key, to=to) if to is not None:
                claim = ClaimMade(ttl_ms=0, note=publication_note(to))
                self._do(f"routed {key} to {to.target}", lambda: session.submit(claim, f"ingress/{key}"))
                return self._waiter.route(to.target)
        return None

    def _do(self, done: str, action: Callable[[], object]) -> None:
        with self.report.task("", done):
            action()

    def _vm(self, name: str) -> ObservedVm:
        vm = self._waiter.vms.get(name)
        if vm is None or vm.spec.app is None or vm.spec.app.app != self.session.name:
            raise NotFoundError(f"{own_name(name)} was deleted meanwhile", hint="run the command again")
        return vm

    def _desire(self, vm: ObservedVm, desired: Desired, *, is_restart: bool = False) -> None:
        self.session.submit(desire_of(msgspec.to_builtins(vm.record), desired, is_restart=is_restart), vm.record.vm_id)

    def _create(self, step: steps.CreateVm) -> None:
        spec = (
            msgspec.structs.replace(step.spec, desired=Desired.STOPPED) if step.has_succeeded or step.is_stopped else step.spec
        )
        if spec.runs_in:
            spec = msgspec.structs.replace(spec, runs_in_id=self._vm(spec.runs_in).record.vm_id)
        vm_id = self.session.submit(request_for(spec))
        if step.has_succeeded:
            self.session.submit(JobSkipped(generation=spec.generation + 1), vm_id)
            self.session.submit(VmDesired(desired=Desired.RUNNING, generation=spec.generation + 1), vm_id)

    def _stop(self, name: str) -> Wait:
        # A removal starts nothing, so its timeout is meant for the stops.
        limit_s = self.timeout_s if self.is_removal else None
        vm = self._waiter.vms.get(name)
        if vm is not None and vm.phase is VmPhase.STOPPING:
            # A node rejects a stop in this phase, even if the VM is only restarting.
            yield from self._waiter.stopped(name, is_restart_enough=True, limit_s=limit_s)
        vm = self._waiter.vms.get(name)
        if vm is not None and vm.spec.desired is not Desired.STOPPED:
            # One that is off by itself would boot again at its next change. A node of version 0.2.0 rejects its stop.
            with suppress(ConflictError) if vm.phase is VmPhase.STOPPED else nullcontext():
                self._desire(self._vm(name), Desired.STOPPED)
            self._poll()
        yield from self._waiter.stopped(name, limit_s=limit_s)

    def _redefine(self, step: steps.RedefineVm) -> None:
        vm = self._vm(step.spec.name)
        session = self.session
        trial_s = self._trial_timeout_s(step.spec) if step.has_trial else 0
        definition = definition_of(step.spec)
        redefine(session.api, session.signer, vm.record, definition, fresh_root=step.has_fresh_root, trial_timeout_s=trial_s)
        self._waiter.redefined.add(step.spec.name)

    def _trial_timeout_s(self, spec: VmSpec) -> int:
        if self.timeout_s is None and not nodes_older_than(Capability.OPEN_TRIALS.since, self.session.nodes()):
            return TRIAL_TIMEOUT_S_OPEN
        return min(max(1, round(self._waiter.timeout_s(spec))), TRIAL_TIMEOUT_S_MAX)

    def _is_being_released(self, volume: str) -> bool:
        return any(row["name"] == volume and row["state"] == "releasing" for row in self.session.volumes())

    def _attach(self, step: steps.AttachVolume) -> Wait:
        name = step.volume.name
        deadline_s = time.monotonic() + RELEASE_TIMEOUT_S
        # After the deadline, the node's rejection names the cause.
        while time.monotonic() < deadline_s and self._is_being_released(name):
            yield f"the release of volume {self.session.own_volume(name)}"
        self.session.submit(VolumeAttached(volume=step.volume), self._vm(step.name).record.vm_id)

    def _adopt(self, step: steps.AdoptVolumes) -> Wait:
        vm = self._waiter.vms.get(step.name)
        if vm is None or vm.record.vm_id != step.vm_id or vm.record.status.has is None:
            raise ConflictError(
                f"{own_name(step.name)} has changed, or has not got its disks yet", hint="run the command again"
            )
        with self.report.task("", f"took over the volumes of {own_name(step.name)}"):
            for name in sorted({volume.name for volume in vm.spec.volumes} - {*vm.spec.named_volumes, *step.duplicates}):
                self.session.submit(VolumeKept(name=name), step.vm_id)
            if not vm.has_ended and vm.spec.desired is not Desired.STOPPED:
                self._desire(vm, Desired.STOPPED)
                yield from self._waiter.stopped(step.name)
            self.session.submit(VmDeleted(retains_disks=True) if step.duplicates else VmDeleted(), step.vm_id)

    def _take_point(self, step: steps.TakePoint) -> None:
        vm = self._waiter.vms.get(step.name)
        if step.container:
            self.effects.containers.setdefault(step.name, set()).add(step.container)
        if vm is None or (step.is_kept and step.name in self.effects.points):
            return
        is_required = step.is_required and self.needs_backups
        if not is_required and vm.record.status.copy.activity == RESTORING:
            # The point would wait for the whole transfer, and its services may be down meanwhile.
            self.report(
                "warning", service_of(vm.spec), f"{own_name(step.name)} is not backed up, because its data is still arriving"
            )
            return
        for attempts_left in reversed(range(POINT_ATTEMPT_COUNT if is_required else 1)):
            try:
                if name := self._backups.take_point(vm, is_kept=step.is_kept):
                    self.effects.points[step.name] = name
                self.backed_up.add(step.name)
                return
            except FormationError as exc:
                message = f"the backup of {own_name(step.name)} failed: {exc.message}"
                if not is_required:
                    self.report("warning", service_of(vm.spec), f"{message}; its copies may lack its last writes")
                elif attempts_left:
                    time.sleep(POINT_PAUSE_S)
                    self._poll(is_checked=True)
                elif not self._backups.send_to_targets(vm):
                    raise FormationError(message, hint=f"{exc.hint}; {_BACKUP_HINT}".removeprefix("; ")) from exc

    def _delete(self, name: str) -> None:
        if name not in self._waiter.vms:
            return
        vm = self._vm(name)
        started_s = time.monotonic()
        # The aliases go first, because nothing would lead to them after an interruption.
        for network in self.session.networks():
            if any(each["target"] == vm.record.vm_id for each in network.get("aliases", ())):
                self.session.put(Aliases(Network(self.session.owner, network["name"]), vm.record.vm_id).key, None)
        self.session.submit(VmDeleted(keeps_volumes=bool(vm.spec.runs_in) or UNSET), vm.record.vm_id)
        self.report("done", service_of(vm.spec), f"deleted {own_name(name)}", since_s=started_s)

    def _remove_network(self, name: str) -> None:
        found = next((row for row in self.session.networks() if row["name"] == name), None)
        if found is None:
            return
        if found["vms"] or found["devices"]:
            user = (*found["vms"], *found["devices"])[0]["name"]
            self.report("note", "", f"network {self.session.own_network(name)} stays, because {own_name(user)} is in it")
            return
        own = Network(self.session.owner, name)
        joined = (each for each in found["associations"] if each["is_wanted"])
        keys = [Association(own, Network(each["account"], each["name"])).key for each in joined]
        keys += [Aliases(own, each["target"]).key for each in found.get("aliases", ())]
        with self.report.task("", f"deleted network {self.session.own_network(name)}"):
            for key in (*keys, *(rule["key"] for rule in found["rules"]), network_key(name)):
                self.session.put(key, None)
