"""What an update does to the live app while its gate is closed. Each step can be repeated by a later turn."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.api.backups import GET_BACKUPS
from formation.client.apps.backups.partial import partial_target
from formation.client.apps.backups.replacement import replace_volumes
from formation.client.apps.clones.data import present_data
from formation.client.apps.data.effects import Effects
from formation.client.apps.data.points import take_points
from formation.client.apps.data.release_backups import ReleaseBackups
from formation.client.apps.engine.deployer import Deployer, SupersededError
from formation.client.apps.engine.journal import Journal
from formation.client.apps.engine.request import release_request
from formation.client.apps.engine.rollout import LAST_RETURN_WAIT_S, RETURN_POLL_S, Rollout
from formation.client.apps.engine.turn import Turn
from formation.client.apps.planning.lifecycle import plan_stop
from formation.client.apps.planning.observed import Observed, service_of
from formation.client.apps.planning.steps import Target
from formation.client.apps.planning.targets import event_of
from formation.client.apps.records import get_workflow
from formation.client.apps.updates.readiness import whole_target
from formation.client.backup_sets.lookup import is_reachable
from formation.client.intents import now_ms
from formation.core.app import Outcome, ServiceRelease, is_auxiliary
from formation.core.errors import DeniedError, FormationError, UnavailableError
from formation.core.event.apps import AppConcluded
from formation.core.event.volumes import RestoredVolume
from formation.core.model.workload.workflow import update_name
from formation.core.spec import VmPhase


@dataclass(frozen=True, slots=True)
class LiveApp:
    """An app that gets the release with this `number`. The `stopped` services stay off."""

    turn: Turn
    journal: Journal
    number: int
    stopped: Collection[str]

    def is_gated(self) -> bool:
        """Whether the gate is closed. An attempt closes it only before its backup, so it has then been closed ever since."""
        session = self.turn.session
        workflow = get_workflow(session.api, session.owner, update_name(session.name))
        return workflow is not None and workflow.is_changing

    def homes(self) -> dict[str, str]:
        """Return the node of each VM with volumes, by VM id."""
        return {vm.record.vm_id: vm.node_id for vm in self._observe().members() if vm.spec.named_volumes and vm.node_id}

    def stop(self) -> None:
        """Stop the services. A service such as Redis writes what it has acknowledged only then."""
        observed = self._observe()
        names = {service_of(vm.spec) for vm in observed.members() if not is_auxiliary(vm.spec)}
        Deployer(self.turn.session, self.turn.report, number=observed.number).apply(plan_stop(observed, names))

    def back_up(self) -> int:
        """Save the volumes of the stopped services at one moment, and return the time that selects this backup; 0: none."""
        session, observed = self.turn.session, self._observe()
        assert observed.applied is not None
        for vm in observed.members():
            if vm.node_id and not (vm.has_ended or is_auxiliary(vm.spec)):
                raise UnavailableError(f"{vm.spec.name} has not stopped", hint="formation status")
        volumes = present_data(session, self.turn.report, observed.applied.services).volumes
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
        """Start the recorded release."""
        observed = self._observe()
        self._roll_out(whole_target(observed.releases[-1], observed, self.stopped), observed)

    def restore(self) -> list[str]:
        """Stop the services, and give the volumes their old data. Return the ids of the disks that they had."""
        observed = self._await_machines()
        self.stop()
        saved = self.journal.load("volumes", list[RestoredVolume])
        assert saved is not None
        volumes = [replace(each, node_id=observed.home_of(each.name)) for each in saved]
        for point in dict.fromkeys(volume.point for volume in volumes if volume.point):
            points = self.turn.session.api.fetch(GET_BACKUPS, point.set_id)["points"]
            if not any(each["number"] == point.number and is_reachable(each) for each in points):
                raise UnavailableError("no reachable node has its backup", hint="formation node list")
        partial = partial_target(observed, [each.name for each in volumes])
        disks = replace_volumes(self.turn, volumes, number=self.number, journal=self.journal.part("swap"), partial=partial)
        return list(disks.values())

    def start_old(self) -> None:
        """Start the release from before the update, whose jobs have succeeded on this data."""
        observed = self._await_machines()
        assert observed.applied is not None
        target = whole_target(observed.applied, observed, self.stopped)
        jobs = frozenset(each.name for each in target.services if each.spec.job and not each.spec.job.schedule)
        self._roll_out(dataclasses.replace(target, succeeded=jobs - target.stopped), observed)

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
        Rollout(self.turn, release_request(target, observed, None, reverts=False), journal=Journal()).run()

    def _await_machines(self) -> Observed:
        """Wait until the machines with the app's data are back, or its VMs have failed over. It cannot run without them."""
        started_s = time.monotonic()
        while True:
            observed = self._observe()
            if not self.is_gated():
                raise SupersededError(f"{observed.name} was changed by its owner meanwhile")
            lost = [vm for vm in observed.members() if vm.spec.named_volumes and vm.phase is VmPhase.UNKNOWN]
            if not lost or time.monotonic() - started_s > LAST_RETURN_WAIT_S:
                return observed
            self.turn.report("waiting", "", f"{lost[0].node}, which is unreachable", since_s=started_s)
            time.sleep(RETURN_POLL_S)

    def _observe(self) -> Observed:
        return self.turn.session.observe()
