"""Carries out a release: records it, applies it, and concludes it or goes back to the last one that was applied."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path

from formation.client.apps.engine.deployer import Deployer, SupersededError
from formation.client.apps.engine.heartbeat import Heartbeat
from formation.client.apps.placement import plan_with_placement
from formation.client.apps.planning.observed import Observed, service_of
from formation.client.apps.planning.service_planner import lost_with
from formation.client.apps.planning.steps import DeleteVm, Plan, Target
from formation.client.apps.planning.targets import event_of, target_of_release, working_release
from formation.client.apps.progress import Reporter
from formation.client.apps.session import Session
from formation.client.apps.waiting import LateError
from formation.client.trees.sealed_paths import without_paths
from formation.core.app import REASON_LENGTH_MAX, AppRelease, Outcome
from formation.core.errors import ConflictError, FormationError, NotFoundError, QuorumError, UnavailableError
from formation.core.event.apps import AppConcluded
from formation.core.spec import VmPhase

# Lets the last step of a command that was superseded take effect.
TAKEOVER_PAUSE_S = 1.0


@dataclass(eq=False)
class Rollout:
    """One attempt to bring an app to a target. It deletes no data except `confirmed_losses`."""

    session: Session
    report: Reporter
    target: Target
    _: KW_ONLY
    confirmed_losses: Collection[str]
    timeout_s: float | None
    needs_backups: bool
    command: str
    directory: Path | None = None
    """The project's directory, which the recorded reason of a failure must not name."""

    def __post_init__(self) -> None:
        self._heartbeat = Heartbeat(self.session, self.command, stopped=self.target.stopped)

    def repair(self, plan: Plan, observed: Observed) -> None:
        """Apply a plan that only restores the current release."""
        deployer = Deployer(
            self.session, self.report, number=observed.number, timeout_s=self.timeout_s, needs_backups=self.needs_backups
        )
        self._converge(deployer, plan)

    def release(self, plan: Plan, observed: Observed, *, origin: str, rollback_of: int) -> int:
        """Record and apply a release, and return its number.

        Raises:
          ConflictError: another release was recorded since `observed`, or during this one.
          UnavailableError, QuorumError: the release is unfinished, and can be resumed.
          FormationError: it failed. The message says whether it was reverted.
        """
        self._heartbeat.beat()
        try:
            event = event_of(self.target, observed, self.session.signer.key, origin=origin, rollback_of=rollback_of)
            self.session.submit(event, self.session.owner)
            return self._apply(plan, observed)
        except KeyboardInterrupt:
            self._heartbeat.abandon()
            raise

    def _apply(self, plan: Plan, observed: Observed) -> int:
        session, number, applied = self.session, observed.number + 1, working_release(observed)
        deployer = Deployer(
            session,
            self.report,
            number=number,
            timeout_s=self.timeout_s,
            is_first=applied is None,
            needs_backups=self.needs_backups,
            beat=self._heartbeat.beat,
        )
        try:
            if observed.releases and observed.releases[-1].outcome is Outcome.APPLYING:
                self.report("note", "", f"taking over from release {observed.number}, which is unfinished")
                time.sleep(TAKEOVER_PAUSE_S)
                plan = self._plan_again(self.target)
            self._converge(deployer, plan)
        except SupersededError:
            raise
        except (UnavailableError, QuorumError) as exc:
            message = f"release {number} of {session.name} is unfinished: {exc.message}"
            raise type(exc)(message, hint=f"run the command again to resume; {exc.hint}".removesuffix("; ")) from exc
        except FormationError as exc:
            running = {service_of(vm.spec) for vm in observed.members() if not vm.needs_start}
            raise self._fail(deployer, number, exc, applied, stopped=self.target.stopped - running) from exc
        self._conclude(number, Outcome.APPLIED)
        return number

    def _converge(self, deployer: Deployer, plan: Plan) -> None:
        try:
            deployer.apply(plan)
        except SupersededError:
            raise
        except (ConflictError, NotFoundError):
            # Something may have changed since the plan was made. A further pass does not recreate anything again.
            deployer.check_is_newest()
            deployer.apply(self._plan_again(replace(self.target, recreated=frozenset())))

    def _plan_again(self, target: Target, *, is_revert: bool = False) -> Plan:
        plan, _ = plan_with_placement(self.session, target, self.session.observe(), is_revert=is_revert)
        if plan.problems:
            raise ConflictError(plan.problems[0].message, hint=plan.problems[0].hint)
        if unseen := set(plan.losses).difference(self.confirmed_losses):
            raise ConflictError(f"the plan would now also delete {min(unseen)}", hint="run the command again")
        return plan

    def _fail(
        self, deployer: Deployer, number: int, error: FormationError, applied: AppRelease | None, *, stopped: frozenset[str]
    ) -> FormationError:
        """Go back to the last release that worked, if there is one, and return the error to raise."""
        session, outcome = self.session, Outcome.FAILED
        observed = session.observe()
        lines = [
            f"Release {number} failed. Its VMs stay for inspection; run the command again, or formation down -p {session.name}."
        ]
        if isinstance(error, LateError):
            lines = [
                f"Release {number} timed out. Its services were left running, and their dependents start by themselves.",
                *(f"Service {name} was not deployed yet." for name in deployer.skipped),
                f"See formation app show {session.name}, or run the command again to wait for them and complete the release.",
            ]
        # Its backups are not required, because a failed one may be the reason to go back.
        reverter = Deployer(session, self.report, number=number, beat=self._heartbeat.beat)
        reverter.points = deployer.points
        if applied is not None:
            self.report("note", "", f"going back to release {applied.number}")
            try:
                # A service whose data is out of reach must not keep the others from going back.
                holders = {service_of(vm.spec): observed.enclosing(vm) for vm in observed.members()}
                lost = {name for name, vm in holders.items() if vm.phase is VmPhase.UNKNOWN and vm.spec.volumes}
                target = target_of_release(applied, observed, untouched=self.target.untouched | lost)
                target = replace(target, sends=tuple(replace(each, is_undo=True) for each in deployer.data.edited))
                target = replace(target, succeeded=target.succeeded | self.target.succeeded, stopped=stopped)
                reverter.apply(self._plan_again(target, is_revert=True))
                outcome, lines = Outcome.REVERTED, [f"Release {number} was reverted, and release {applied.number} runs again."]
                lines += [f"Service {name} was left as it is, because its node is unreachable." for name in sorted(lost)]
            except SupersededError:
                raise
            except FormationError as exc:
                cause = exc.message.partition("\n")[0]
                lines = [f"Release {number} failed, and so did the return to release {applied.number}: {cause}"]
        if outcome is Outcome.FAILED:
            self._remove_stand_ins(reverter)
        lines += [
            f"The data of {vm} was not reverted. To get back what it had before: formation backup restore {vm} {point}"
            for holder, point in deployer.points.items()
            for vm in sorted(deployer.containers.get(holder, [holder]))
        ]
        if options := deployer.backups.restore_options:
            command = f"formation app restore {session.name} {options}"
            lines.append(f"The data of {session.name} was not reverted. To get back what it had before: {command}")
        elif deployer.points:
            lines.append(f"For backups of the whole app: formation app restore {session.name} --list")
        # Not the log, which may contain secrets.
        self._conclude(number, outcome, without_paths(error.message.partition("\n")[0], self.target.services, self.directory))
        return type(error)("\n".join([error.message, *lines]), hint=error.hint)

    def _remove_stand_ins(self, deployer: Deployer) -> None:
        """Delete the stand-ins, except one that is all that serves or has data that was added by hand."""
        with suppress(FormationError):
            observed = self.session.observe()
            serving = {service_of(vm.spec) for vm in observed.members() if vm.is_serving and not vm.spec.stands_in_for}
            stand_ins = (vm for vm in observed.members() if vm.spec.stands_in_for and not lost_with(vm))
            unneeded = (vm.spec.name for vm in stand_ins if not vm.is_serving or service_of(vm.spec) in serving)
            deployer.apply(Plan(last=tuple(map(DeleteVm, unneeded))))

    def _conclude(self, number: int, outcome: Outcome, reason: str = "") -> None:
        event = AppConcluded(name=self.session.name, number=number, outcome=outcome, reason=reason[:REASON_LENGTH_MAX])
        self.session.submit(event, self.session.owner)
        self._heartbeat.end()
