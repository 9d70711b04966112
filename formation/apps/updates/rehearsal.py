"""Tries a manual change on a sealed clone with the app's present data, for `up --rehearse`."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from formation.api.host import LIST_DESTINATIONS
from formation.apps.clones.homes import newest_copy_holders
from formation.apps.clones.ports import port_statuses
from formation.apps.clones.removal import cancel_expiry, remove_clone, schedule_expiry
from formation.apps.clones.trial import LIFETIME_S, try_clone_from_client
from formation.apps.clones.verdict import POLL_S, Verdict
from formation.apps.engine.progress import AppProgress, Reporter
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.planning.changes import needs_restart
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.apps.updates.checks import Checks
from formation.apps.updates.comparison import Comparison
from formation.apps.updates.data_use import find_witnesses
from formation.apps.updates.machine import CRASH, PASSED, Finding, Signal
from formation.apps.updates.readiness import running_services, stopped_services, whole_target, without_idle_dependencies
from formation.client.intents import claim_node
from formation.client.polling import poll
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError
from formation.core.model.workload.clone import rehearsal_name
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.model.workload.workflow import update_name
from formation.core.spec.facts import IMAGE_FIELDS
from formation.core.workflows.update_history import Stage, read_history

RENEWAL_S = 60.0


def spare_machines(session: AppSession, own_nodes: Collection[str]) -> list[str]:
    """Return those of the owner's nodes that hold a copy of the app's data, and do not run it."""
    members = session.observe().members()
    holders: set[str] = set()
    for vm in members:
        if vm.spec.named_volumes:
            holders |= newest_copy_holders(session, vm)
    return sorted(holders.intersection(own_nodes) - {vm.node_id for vm in members})


class Rehearsal:
    """One command's use of an app's rehearsal clone. `policy` has the owner's check."""

    def __init__(self, session: AppSession, report: Reporter, policy: UpdatePolicy, timeout_s: float | None) -> None:
        self._session, self._report, self._policy, self._timeout_s = session, report, policy, timeout_s
        self._clone = AppSession(session.api, lambda: session.signer, rehearsal_name(session.name))
        self._renewed_s = 0.0
        self._checked = ""

    def run(self, target: Target) -> None:
        """Return only if the target has passed.

        Raises:
          ConflictError: it could not be rehearsed.
          FormationError: it has failed.
        """
        name, started_s = self._session.name, time.monotonic()
        # An unattended update makes way while the clone has an expiry.
        self._renew()
        self._await_unattended()
        try:
            finding = self._find(target)
        finally:
            # Otherwise it expires.
            with suppress(FormationError):
                remove_clone(self._clone, Reporter(None))
                cancel_expiry(self._clone)
        ending = "\n".join(filter(None, (finding.cause, finding.details, f"{name} was not changed.")))
        if finding.signal is Signal.FAILED:
            raise FormationError(f"the rehearsal of {name} failed: {ending}", hint="fix the change, and run the command again")
        if finding != PASSED:
            hint = f"{finding.hint}; to deploy it anyway, omit --rehearse".removeprefix("; ")
            raise ConflictError(f"{name} was not rehearsed: {ending}", hint=hint)
        self._report("done", "", f"the rehearsal of {name} has passed; {self._checked}", since_s=started_s)

    def _find(self, target: Target) -> Finding:
        observed = self._session.observe()
        comparison = Comparison(clone=self._clone, checks=self._checks(target, observed), start=self._start)
        new = dataclasses.replace(target, stopped=target.stopped | (stopped_services(observed) & target.untouched))
        self._report("note", "", "rehearsing the change on a sealed clone")
        for excused in ((), (CRASH,)):
            finding = comparison.of_new(new, excused=excused)
            self._checked = comparison.describe(new, excused=finding.shortfalls)
            if finding.signal is not Signal.FAILED:
                return finding
            if observed.applied is None:
                hint = "no version runs with which to compare it, so it may only need the internet or another app to start"
                return dataclasses.replace(finding, signal=Signal.FAULT, hint=hint)
            self._report("note", "", "trying the present version in the same way, to see whether the change is to blame")
            old = whole_target(observed.applied, observed, target.stopped)
            present = comparison.of_present(old, shortfalls=finding.shortfalls, is_early=finding.is_early)
            if present.signal is not Signal.EXCUSED or CRASH not in finding.shortfalls:
                break
        if present.signal is Signal.EXCUSED:
            return PASSED
        if present.signal is Signal.PASSED:
            return dataclasses.replace(finding, cause=present.cause or finding.cause)
        return Finding(Signal.FAULT, f"{finding.cause}; {present.cause}", present.hint, finding.details)

    def _checks(self, target: Target, observed: Observed) -> Checks:
        checks = Checks(policy=self._policy, report=Reporter(self._on_progress), before={})
        if observed.applied is None:
            return checks
        present = {each.name: each.spec for each in observed.applied.services}
        changed, reconfigured = set(), set()
        for service in target.active_services:
            if (old := present.get(service.name)) is not None and needs_restart(old, service.spec):
                changed.add(service.name)
                if needs_restart(replace(old, **{name: getattr(service.spec, name) for name in IMAGE_FIELDS}), service.spec):
                    reconfigured.add(service.name)
        return dataclasses.replace(
            checks,
            before=port_statuses(self._session),
            witnesses=find_witnesses(self._session, changed),
            changed=frozenset(changed),
            lasting=running_services(observed).intersection(changed - reconfigured),
            reconfigured=frozenset(reconfigured),
        )

    def _start(self, target: Target) -> Verdict:
        report, nodes = Reporter(self._on_progress), spare_machines(self._session, self._own_nodes())
        timeout_s = self._timeout_s or self._policy.start_timeout_s or None
        target = without_idle_dependencies(target)
        verdict = try_clone_from_client(self._session, report, self._clone.name, target, nodes=nodes, timeout_s=timeout_s)
        self._renew()
        return verdict

    def _own_nodes(self) -> list[str]:
        """The first request fails on a node that is not the account's yet, which a rehearsal must not change."""
        with suppress(DeniedError, NotFoundError):
            self._session.api.fetch(LIST_DESTINATIONS, self._session.owner)
            return claim_node(self._session.api, self._session.signer)
        return []

    def _await_unattended(self) -> None:
        session, started_s = self._session, time.monotonic()
        for workflow in poll(partial(get_workflow, session.api, session.owner, update_name(session.name)), interval_s=POLL_S):
            attempt = read_history(workflow).attempt if workflow is not None and workflow.key else None
            if attempt is None or attempt.stage is Stage.WATCH:
                return
            waited_s = time.monotonic() - started_s
            self._on_progress(AppProgress("waiting", "", f"the unattended update of {session.name}", waited_s))

    def _on_progress(self, progress: AppProgress) -> None:
        if time.monotonic() - self._renewed_s >= RENEWAL_S:
            self._renew()
        self._report(progress.kind, progress.service, progress.text, since_s=time.monotonic() - progress.elapsed_s)

    def _renew(self) -> None:
        schedule_expiry(self._clone, LIFETIME_S, (vm.node_id for vm in self._clone.observe().members() if vm.node_id))
        self._renewed_s = time.monotonic()
