"""What an update does to the live app while its gate is closed. Each step can be repeated by a later turn."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.backups.partial import partial_target
from formation.apps.backups.replacement import replace_volumes
from formation.apps.clones.data import present_data
from formation.apps.clones.ports import is_lasting
from formation.apps.engine.deployer import Deployer, SupersededError
from formation.apps.engine.effects import Effects
from formation.apps.engine.points import check_has_state, take_points
from formation.apps.engine.records import get_workflow
from formation.apps.engine.release_backups import ReleaseBackups
from formation.apps.engine.request import release_request
from formation.apps.engine.rollout import LAST_RETURN_WAIT_S, RETURN_POLL_S, Rollout
from formation.apps.engine.turn import Turn
from formation.apps.planning.lifecycle import plan_start, plan_stop
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.steps import Plan, StartVm, Target
from formation.apps.planning.targets import event_of
from formation.apps.updates.readiness import whole_target
from formation.client.copies import get_set
from formation.client.intents import now_ms
from formation.core.app import Outcome, ServiceRelease, is_auxiliary
from formation.core.errors import DeniedError, FormationError, UnavailableError
from formation.core.event.apps import AppConcluded
from formation.core.event.volumes import RestoredVolume
from formation.core.model.workload.workflow import update_name
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmSpec
from formation.core.workflows.journal import Journal

# After the failover time, for the lease to end and another node to claim it.
FAILOVER_WAIT_S = 60.0


@dataclass(frozen=True, slots=True)
class LiveApp:
    """An app that gets the release with this `number`. The `stopped` services stay off."""

    turn: Turn
    journal: Journal
    number: int
    stopped: Collection[str]
    _: KW_ONLY
    changed: frozenset[str]
    """The services that get new images."""
    ailing: frozenset[str]
    """The services that did not work before."""
    skipped: frozenset[str]
    """Those of them that need not work afterwards either."""
    running: frozenset[str]
    """The services that ran before. Any other one may have done its work."""
    timeout_s: float | None

    def is_gated(self) -> bool:
        """Whether the gate is closed. An attempt closes it only before its backup, so it has then been closed ever since."""
        session = self.turn.session
        workflow = get_workflow(session.api, session.owner, update_name(session.name))
        return workflow is not None and workflow.is_changing

    def homes(self) -> dict[str, str]:
        """Return the node of each of the app's volumes, unless it is unreachable."""
        observed = self._observe()
        live = self.turn.session.live_node_ids()
        homes: dict[str, str] = {}
        for spec in _holders(observed):
            homes |= {name: observed.home_of(name) for name in spec.named_volumes}
        return {name: node_id for name, node_id in homes.items() if node_id in live}

    def await_machines(self) -> None:
        """Wait until the machines with the app's data are back, or its VMs have had the time to fail over."""
        session, started_s = self.turn.session, time.monotonic()
        while self.is_gated():
            observed, homes, waited_s = self._observe(), self.homes(), time.monotonic() - started_s
            lost = [spec for spec in _holders(observed) if any(map(observed.home_of, set(spec.named_volumes) - homes.keys()))]
            if all(waited_s > (spec.failover_s + FAILOVER_WAIT_S if spec.failover_s else LAST_RETURN_WAIT_S) for spec in lost):
                return
            # A stopped VM does not fail over.
            names = (spec.name for spec in lost if spec.failover_s and not spec.job and service_of(spec) not in self.stopped)
            starts = tuple(StartVm(name) for name in names if name in observed.vms)
            self._apply(Plan(first=starts))
            self.turn.report("waiting", "", f"the machine of {lost[0].name}, which is unreachable", since_s=started_s)
            time.sleep(RETURN_POLL_S)
        raise SupersededError(f"{session.name} was changed by its owner meanwhile")

    def take_first_points(self) -> None:
        """Save most of the data while the app still serves. This also shows whether there is space for a backup."""
        if vm_ids := [vm.record.vm_id for vm in self._observe().members() if vm.has_named_disks]:
            check_has_state(take_points(self.turn.session, vm_ids, None))

    def stop(self, services: Collection[str] | None = None) -> None:
        """Stop these services, by default all."""
        observed = self._observe()
        self._apply(plan_stop(observed, {service_of(vm.spec) for vm in _members(observed, services)}))

    def restart(self, services: Collection[str]) -> None:
        """Start these services again, and wait for them."""
        if services:
            self._apply(plan_start(self._observe(), services, is_restart=True, must_run=True, left_off=self.stopped))

    def back_up(self, stopped: Collection[str] | None) -> int:
        """Save the volumes at one moment after `stop`, and return the time that selects this backup; 0: none."""
        session, observed = self.turn.session, self._observe()
        assert observed.applied is not None
        for vm in _members(observed, stopped):
            if vm.node_id and not vm.has_ended:
                raise UnavailableError(f"{own_name(vm.spec.name)} has not stopped", hint="formation status")
        volumes = present_data(session, self.turn.report, observed.applied.services, needs_state=True).volumes
        backups = ReleaseBackups(session, self.turn.report, self.number, self.turn.beat, Effects())
        for point in dict.fromkeys(volume.point for volume in volumes if volume.point):
            backups.keep(point.set_id, point.number)
        self.journal.save("volumes", [replace(volume, discards_point=UNSET) for volume in volumes])
        # The time includes its whole second, in which the release must not begin.
        taken_ms = now_ms()
        time.sleep(1 - taken_ms % 1000 / 1000)
        return taken_ms if volumes else 0

    def refresh_copies(self) -> None:
        """Take points, so that a failover does not bring data that belongs to the other images."""
        if vm_ids := [vm.record.vm_id for vm in self._observe().members() if vm.has_copies]:
            # Copies that are late are a problem of their own.
            with suppress(FormationError):
                take_points(self.turn.session, vm_ids, None)

    def record(self, services: Sequence[ServiceRelease]) -> None:
        """Record the release with the new images."""
        session, observed = self.turn.session, self._observe()
        assert observed.applied is not None
        target = dataclasses.replace(whole_target(observed.applied, observed, ()), services=tuple(services))
        event = event_of(target, observed, session.signer.key, origin=observed.applied.origin)
        session.submit(replace(event, after=self.number - 1), session.owner)

    def start_new(self) -> None:
        """Start the recorded release, and then again each other service that has not survived without the changed ones."""
        self._start_without_waiting(self.skipped)
        observed = self._observe()
        target = whole_target(observed.releases[-1], observed, self.stopped)
        self._roll_out(dataclasses.replace(target, untouched=self.skipped, watched=self.changed), observed)
        self.restart_fallen(self.changed)

    def restart_fallen(self, started: Collection[str]) -> None:
        """Restart each other service that has not survived without these. A changed one's crash would count against it."""
        fallen = set()
        for vm in filter(is_lasting, self._observe().members()):
            is_done = vm.has_completed and service_of(vm.spec) not in self.running
            is_down = not (vm.is_up or vm.is_serving or is_done)
            if is_down or (vm.has_crashed and service_of(vm.spec) in self.changed):
                fallen.add(service_of(vm.spec))
        self.restart(fallen.difference(self.skipped, started))

    def restore(self) -> list[str]:
        """Stop the services and give the volumes their old data, unless they have it. Return the ids of the replaced disks.

        It is done again if they have lost their machine since, because a failover may bring a copy of the damaged data.
        """
        self.await_machines()
        volumes = self._placed_backup()
        swap = self.journal.part("swap/" + ",".join(volume.node_id for volume in volumes))
        self.stop()
        partial = partial_target(self._observe(), [each.name for each in volumes])
        return list(replace_volumes(self.turn, volumes, number=self.number, journal=swap, partial=partial).values())

    def start_old(self) -> None:
        """Start the release from before the update, whose jobs have succeeded on this data."""
        unchanged = self.ailing - self.changed
        self._start_without_waiting(unchanged)
        observed = self._observe()
        assert observed.applied is not None
        target = whole_target(observed.applied, observed, {*self.stopped, *self.ailing})
        jobs = frozenset(each.name for each in target.services if each.spec.job and not each.spec.job.schedule)
        self._roll_out(dataclasses.replace(target, succeeded=jobs - target.stopped, untouched=unchanged), observed)
        self._start_without_waiting(self.ailing)

    def _start_without_waiting(self, services: Collection[str]) -> None:
        if vms := [vm for vm in _members(self._observe(), services) if vm.spec.desired is Desired.STOPPED]:
            self._apply(Plan(first=tuple(StartVm(vm.spec.name) for vm in vms)))

    def conclude(self, outcome: Outcome, reason: str) -> None:
        """Record what became of the release, if it was recorded and nobody has superseded it."""
        session = self.turn.session
        for newest in self._observe().releases[-1:]:
            if (newest.number, newest.outcome) == (self.number, Outcome.APPLYING) and newest.is_unattended:
                event = AppConcluded(name=session.name, number=self.number, outcome=outcome, reason=reason)
                # The owner may have taken the app over.
                with suppress(DeniedError):
                    session.submit(event, session.owner)

    def _roll_out(self, target: Target, observed: Observed) -> None:
        request = release_request(target, observed, None, timeout_s=self.timeout_s, reverts=False)
        Rollout(self.turn, request, journal=Journal()).run()

    def _apply(self, plan: Plan) -> None:
        Deployer(self.turn.session, self.turn.report, number=self._observe().number, timeout_s=self.timeout_s).apply(plan)

    def _placed_backup(self) -> list[RestoredVolume]:
        """Return the backup's volumes, each on the node of its VM, or of its present data, or else of a copy."""
        session, observed, volumes = self.turn.session, self._observe(), []
        live, saved = (
            session.live_node_ids(),
            self.journal.load("volumes", list[RestoredVolume]),
        )
        assert saved is not None
        for volume in saved:
            assert volume.point is not None
            point = get_set(session.api, volume.point.set_id).point(volume.point.number)
            if point is None or live.isdisjoint(point.holders):
                raise UnavailableError("no reachable node has its backup", hint="formation node list")
            vm = observed.vm_by_id(volume.point.set_id)
            choices = (vm.node_id if vm else "", observed.home_of(volume.name), *point.holders)
            volumes.append(replace(volume, node_id=next(each for each in choices if each in live)))
        return volumes

    def _observe(self) -> Observed:
        return self.turn.session.observe()


def _members(observed: Observed, services: Collection[str] | None) -> list[ObservedVm]:
    """Return the VMs of these services, or of all."""
    vms = (vm for vm in observed.members() if not is_auxiliary(vm.spec))
    return [vm for vm in vms if services is None or service_of(vm.spec) in services]


def _holders(observed: Observed) -> list[VmSpec]:
    """Return the specs of the VMs with volumes. The release has them even while those VMs are being replaced."""
    return [each.spec for each in (observed.applied.services if observed.applied else ()) if each.spec.named_volumes]
