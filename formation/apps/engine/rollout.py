"""Carries out a release: records it, applies it, and concludes it or goes back to the last one that was applied.

A later turn plans again from what exists. The journal has only what no record shows: the effects on data, and a failure.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from formation.apps.engine.deployer import Deployer, SupersededError, check_is_newest
from formation.apps.engine.effects import Effects
from formation.apps.engine.heartbeat import Heartbeat, abandon
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.reach import unreachable_data, unreachable_services
from formation.apps.engine.request import ReleaseRequest
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import TRANSIENT_ERRORS, Lingering, Turn
from formation.apps.engine.waiting import LateError, ServiceError
from formation.apps.planning.observed import Observed, service_of
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_release
from formation.apps.planning.service_planner import lost_with
from formation.apps.planning.steps import AwaitVm, DeleteVm, Plan, RedefineVm, SendData, StartVm, Step, TakePoint, Target
from formation.apps.planning.targets import target_of_release
from formation.client.polling import poll
from formation.client.trees.sealed_paths import without_paths
from formation.core.app import REASON_LENGTH_MAX, AppRelease, Outcome
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError, UsageError, error_from_code
from formation.core.event.apps import AppConcluded
from formation.core.model.workload.runs import RunOutcome
from formation.core.own_names import own_name
from formation.core.workflows.journal import Journal

# Lets the last step of a command that was superseded take effect.
TAKEOVER_PAUSE_S = 1.0
# The machine of a lost runner often has the app's data too. It gets this long to reboot.
RETURN_WAIT_S = 900.0
# The same if nothing else is left to try.
LAST_RETURN_WAIT_S = 30 * 24 * 3600.0
RETURN_POLL_S = 5.0
# A command without a timeout follows the longer wait for about one reboot.
FOLLOWED_WAIT_S = 120.0


@dataclass(frozen=True, slots=True)
class LocalFiles:
    """What only the client has: the target with its transfers, and the directory that no recorded reason may name."""

    target: Target
    directory: Path | None


class _Failure(msgspec.Struct, frozen=True, kw_only=True):
    code: str
    reason: str


def run_release(turn: Turn, files: LocalFiles | None = None) -> int:
    """Handle the workflow of a release."""
    return Rollout(turn, turn.request(ReleaseRequest), files=files).run()


class Rollout:
    """One turn's part of a release.

    Args:
      session, journal: those of the turn, unless the release is only a part of its workflow.
    """

    def __init__(
        self,
        turn: Turn,
        request: ReleaseRequest,
        *,
        session: AppSession | None = None,
        journal: Journal | None = None,
        files: LocalFiles | None = None,
    ) -> None:
        self._turn, self._request, self._files = turn, request, files
        self._session = session or turn.session
        self._journal = journal or turn.journal
        self._report = turn.report
        self._heartbeat = Heartbeat(self._session, request.command, stopped=request.options.stopped)
        self._effects = self._journal.load("effects", Effects) or Effects()
        self._deployer = Deployer(
            self._session,
            self._report,
            number=request.number,
            timeout_s=request.timeout_s,
            is_first=request.event is not None and not request.working,
            needs_backups=request.needs_backups,
            watched=request.options.watched,
            beat=self._beat,
            effects=self._effects,
        )

    def run(self) -> int:
        """Carry out what remains of the request, and return the number of its release.

        Raises:
          ConflictError: another release was recorded since the request was made.
          UnavailableError, QuorumError: the release is unfinished, and can be resumed.
          FormationError: it failed. The message says whether it was reverted.
        """
        session, request = self._session, self._request
        if request.event is None:
            self._converge(session.observe())
            return request.number
        try:
            self._release()
        except KeyboardInterrupt:
            abandon(session)
            raise
        except TRANSIENT_ERRORS as exc:
            message = f"release {request.number} of {own_name(session.name)} is unfinished: {exc.message}"
            goes_on = self._turn.is_durable and not self._missing_files()
            resume = "it goes on as soon as it can" if goes_on else "run the command again to resume"
            raise type(exc)(message, hint=f"{resume}; {exc.hint}".removesuffix("; ")) from exc
        return request.number

    def _release(self) -> None:
        observed = self._record()
        request = self._request
        failure = self._journal.load("failure", _Failure)
        newest = observed.releases[-1:]
        if newest and (newest[0].number, newest[0].outcome) == (request.number, Outcome.APPLIED):
            self._heartbeat.end()
            return
        if failure is not None:
            raise self._fail(error_from_code(failure.code, failure.reason, f"formation app logs {observed.name}"), failure)
        try:
            self._converge(observed)
        except SupersededError:
            raise
        except FormationError as exc:
            if exc.retryable and (self._turn.may_retry or not request.reverts):
                raise
            error = FormationError(exc.message, hint=exc.hint) if exc.retryable else exc
            if node := self._awaited_node():
                line = f"Release {request.number} goes on by itself once {node} has returned."
                raise Lingering(type(error)(f"{error.message}\n{line}", hint=error.hint)) from exc
            # Not the log, which may contain secrets.
            reason = error.message.partition("\n")[0]
            if self._files is not None:
                reason = without_paths(reason, self._files.target.services, self._files.directory)
            failure = _Failure(code=error.code, reason=reason[:REASON_LENGTH_MAX])
            self._beat()
            self._journal.save("failure", failure)
            raise self._fail(error, failure) from exc
        self._conclude(Outcome.APPLIED)

    def _awaited_node(self) -> str:
        """Name an unreachable node for which a later turn should wait, because there is no release to go back to."""
        request, turn = self._request, self._turn
        if request.working or self._missing_files() or not (request.reverts and turn.is_durable and turn.may_retry):
            return ""
        nodes = unreachable_data(self._session.observe())
        return next((node for name, node in nodes.items() if name not in request.options.untouched), "")

    def _record(self) -> Observed:
        """Record the release, unless an earlier turn has, and return the app to plan from."""
        session, request = self._session, self._request
        observed = session.observe()
        assert request.event is not None
        self._heartbeat.beat()
        if self._turn.is_durable and observed.number == request.number and self._is_own(observed.releases[-1]):
            check_is_newest(session, request.number)
            if not observed.releases[-1].project:
                self._keep_project()
            return observed
        session.submit(request.event, session.owner)
        self._keep_project()
        if not request.takes_over:
            return observed
        self._report("note", "", f"taking over from release {request.number - 1}, which is unfinished")
        time.sleep(TAKEOVER_PAUSE_S)
        return session.observe()

    def _is_own(self, release: AppRelease) -> bool:
        return [each.spec for each in release.services] == [each.spec for each in self._request.target().services]

    def _keep_project(self) -> None:
        if (event := self._request.project_event) is None:
            return
        try:
            self._session.submit(event, self._session.owner)
        except (ConflictError, UsageError) as exc:
            self._report("warning", "", f"its Compose files are not kept for a recovery: {exc.message}")

    def _beat(self) -> None:
        self._turn.beat()
        if self._effects != Effects():
            self._journal.save("effects", self._effects)
        if self._request.event is not None:
            self._heartbeat.beat()

    def _converge(self, observed: Observed) -> None:
        if self._turn.is_resumed:
            is_clone = any(vm.spec.clone_of for vm in observed.members())
            may_give_up = is_clone or (self._request.reverts and self._request.working)
            observed = self._await_machines(observed, unreachable_data, RETURN_WAIT_S if may_give_up else LAST_RETURN_WAIT_S)
        try:
            self._deployer.apply(self._plan(self._remaining(observed), observed))
        except SupersededError:
            raise
        except (ConflictError, NotFoundError, ServiceError) as exc:
            # Something may have changed since the plan was made, or whatever ended the last turn has also ended a job.
            if isinstance(exc, ServiceError) and not (self._turn.is_resumed and _has_interrupted_job(self._session.observe())):
                raise
            self._deployer.check_is_newest()
            observed = self._session.observe()
            self._deployer.apply(self._plan(self._remaining(observed), observed))
        if self._turn.is_resumed:
            for vm in self._request.missed_restarts(self._session.observe()):
                self._deployer.apply(Plan(last=(StartVm(vm.spec.name, is_restart=True), AwaitVm(vm.spec))))

    def _remaining(self, observed: Observed) -> Target:
        target = self._request.remaining(observed)
        if self._files is not None:
            return replace(target, sends=self._files.target.sends, fetches=self._files.target.fetches)
        if missing := self._missing_files():
            raise FormationError(f"its command ended before it had transferred {missing[0]}", hint="run the command again")
        return target

    def _missing_files(self) -> list[str]:
        return [each.source for each in self._request.transfers if each not in self._effects.transferred]

    def _await_machines(self, observed: Observed, find_lost: Callable[[Observed], dict[str, str]], wait_s: float) -> Observed:
        """Give the machines of some services time to return, or their VMs to fail over."""
        started_s, followed_s = time.monotonic(), self._request.timeout_s or FOLLOWED_WAIT_S
        while lost := (nodes := find_lost(observed)).keys() - self._request.options.untouched:
            failover_s = max((vm.spec.failover_s for vm in observed.members()), default=0)
            waited_s = time.monotonic() - started_s - failover_s
            if waited_s > wait_s:
                break
            awaited = f"{nodes[min(lost)]}, which is unreachable and has {min(lost)}"
            if wait_s == LAST_RETURN_WAIT_S and waited_s > followed_s:
                message = f"release {self._request.number} of {own_name(self._session.name)} waits for {awaited}"
                hint = "it goes on by itself once that machine has returned; if the machine is lost, run formation recover"
                self._turn.set_obstacle(UnavailableError(message, hint=hint))
            self._report("waiting", "", awaited, since_s=started_s)
            time.sleep(RETURN_POLL_S)
            observed = next(poll(self._session.observe))
        self._turn.set_obstacle(None)
        return observed

    def _plan(self, target: Target, observed: Observed, *, is_revert: bool = False) -> Plan:
        if self._request.reverts:
            plan, _ = plan_with_placement(self._session, target, observed, is_revert=is_revert)
        else:
            plan = _plan_one_way(target, observed)
        if plan.problems:
            raise ConflictError(plan.problems[0].message, hint=plan.problems[0].hint)
        if unseen := set(plan.losses).difference(self._request.confirmed_losses):
            raise ConflictError(
                f"the plan would now also delete {describe_loss(min(unseen), observed)}", hint="run the command again"
            )
        return plan

    def _fail(self, error: FormationError, failure: _Failure) -> FormationError | Lingering:
        """Go back to the last release that worked, if there is one, and return the error to raise."""
        session, number = self._session, self._request.number
        if not self._request.reverts:
            return error
        observed = session.observe()
        outcome = Outcome.FAILED
        check_is_newest(session, number)
        applied = next((each for each in observed.releases if each.number == self._request.working), None)
        # Its backups are not required, because a failed one may be the reason to go back.
        reverter = Deployer(session, self._report, number=number, beat=self._beat, effects=Effects(points=self._effects.points))
        if (concluded := observed.releases[-1].outcome) is not Outcome.APPLYING:
            left = None if applied is None else self._journal.load("left", set[str])
            if applied is not None and left:
                observed = self._await_machines(observed, unreachable_services, LAST_RETURN_WAIT_S)
                self._revert(reverter, applied, observed, untouched=self._service_names(applied) - left)
            self._heartbeat.end()
            return type(error)(f"{error.message}\nRelease {number} is recorded as {concluded}.", hint=error.hint)
        lines = [
            f"Release {number} failed. Its VMs stay for inspection; run the command again, or formation down -p {session.name}."
        ]
        if isinstance(error, LateError):
            lines = [
                f"Release {number} timed out. Its services were left running, and their dependents start by themselves.",
                *(f"Service {name} was not deployed yet." for name in self._deployer.skipped),
                f"See formation app show {session.name}, or run the command again to wait for them and complete the release.",
            ]
        # A service whose data is out of reach must not keep the others from going back.
        lost = set(unreachable_data(observed))
        if applied is not None:
            self._report("note", "", f"going back to release {applied.number}")
            try:
                self._revert(reverter, applied, observed, untouched=lost)
                outcome = Outcome.REVERTED
                lines = [f"Release {number} was reverted, and release {applied.number} runs again."]
                lines += [f"Service {name} was left as it is, because its node is unreachable." for name in sorted(lost)]
            except SupersededError:
                raise
            except FormationError as exc:
                if exc.retryable and self._turn.is_durable and self._turn.may_retry:
                    raise
                cause = exc.message.partition("\n")[0]
                lines = [f"Release {number} failed, and so did the return to release {applied.number}: {cause}"]
        if outcome is Outcome.FAILED:
            self._remove_stand_ins(reverter)
        left = self._left_behind(applied, outcome, lost) if applied is not None and self._turn.is_durable else set[str]()
        self._journal.save("left", left or None)
        self._conclude(outcome, failure.reason)
        if left:
            lines.append("The rest goes back by itself once the unreachable node has returned.")
        error = type(error)("\n".join([error.message, *lines, *self._effects.ways_back(session.name)]), hint=error.hint)
        return Lingering(error) if left else error

    def _left_behind(self, applied: AppRelease, outcome: Outcome, lost: set[str]) -> set[str]:
        """Return the services that can go back once an unreachable node has returned."""
        if outcome is Outcome.FAILED and (lost or unreachable_services(self._session.observe())):
            lost = self._service_names(applied)
        return lost - self._request.options.untouched

    def _service_names(self, applied: AppRelease) -> set[str]:
        return {each.name for each in (*applied.services, *self._request.target().services)}

    def _revert(self, reverter: Deployer, applied: AppRelease, observed: Observed, *, untouched: set[str]) -> None:
        request = self._request
        target = target_of_release(applied, observed, untouched=request.options.untouched | untouched)
        target = replace(
            target,
            sends=tuple(SendData(mount=mount, local=None, text="", undoes=digest) for mount, digest in self._effects.edits),
            succeeded=target.succeeded | request.options.succeeded,
            stopped=request.stays_stopped,
            kept_roots=request.options.kept_roots,
        )
        reverter.apply(self._plan(target, observed, is_revert=True))

    def _remove_stand_ins(self, deployer: Deployer) -> None:
        """Delete the stand-ins, except one that is all that serves or has data that was added by hand."""
        with suppress(FormationError):
            observed = self._session.observe()
            serving = {service_of(vm.spec) for vm in observed.members() if vm.is_serving and not vm.spec.stands_in_for}
            stand_ins = (vm for vm in observed.members() if vm.spec.stands_in_for and not lost_with(vm))
            unneeded = (vm.spec.name for vm in stand_ins if not vm.is_serving or service_of(vm.spec) in serving)
            deployer.apply(Plan(last=tuple(map(DeleteVm, unneeded))))

    def _conclude(self, outcome: Outcome, reason: str = "") -> None:
        event = AppConcluded(name=self._session.name, number=self._request.number, outcome=outcome, reason=reason)
        self._session.submit(event, self._session.owner)
        self._heartbeat.end()


def _plan_one_way(target: Target, observed: Observed) -> Plan:
    """Plan without stand-ins, points or trials. The end of a trial would boot the old image on the new one's data."""

    def direct(steps: tuple[Step, ...]) -> tuple[Step, ...]:
        kept = (step for step in steps if not isinstance(step, TakePoint))
        return tuple(replace(step, has_trial=False) if isinstance(step, RedefineVm) else step for step in kept)

    plan = plan_release(target, observed, restart_reasons={each.name: "it gets no traffic" for each in target.services})
    services = tuple(replace(each, steps=direct(each.steps)) for each in plan.services)
    return replace(plan, first=direct(plan.first), services=services, last=direct(plan.last))


def _has_interrupted_job(observed: Observed) -> bool:
    jobs = (vm for vm in observed.members() if vm.spec.job and not vm.spec.job.schedule and vm.has_ended)
    for vm in jobs:
        runs = vm.record.status.job.runs
        if runs and runs[-1].outcome is RunOutcome.INTERRUPTED:
            return True
    return False
