"""Tries services and data on a sealed clone, for a rehearsal or a drill. The caller removes the clone after its own checks."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial

from formation.apps.clones.creation import ClonePlan, create_clone, start_clone
from formation.apps.clones.data import CloneData, present_data, volumes_with_data
from formation.apps.clones.homes import (
    BESIDE_ORIGINAL,
    NoRoomError,
    choose_homes,
    standbys,
    stored_bytes,
    with_present_restrictions,
)
from formation.apps.clones.removal import remove_clone, schedule_expiry
from formation.apps.clones.verdict import Verdict, judge, judge_error
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import TRANSIENT_ERRORS, Turn
from formation.apps.planning.steps import Target
from formation.core.errors import FormationError
from formation.core.model.workload.clone import original_of
from formation.core.workflows.journal import Journal

# The clone of a dead client stays this long. A living one renews it, except during its checks, which are shorter.
LIFETIME_S = 900.0
# A node takes a moment to free what the previous clone had.
ROOM_WAIT_S = 10.0


def try_clone(
    turn: Turn,
    name: str,
    target: Target,
    *,
    journal: Journal,
    data: CloneData | None = None,
    nodes: Sequence[str] = (),
    timeout_s: float | None = None,
    before_judging: Callable[[], None] = lambda: None,
) -> Verdict:
    """Replace the clone with this reserved name, and judge it. A later turn with the same arguments resumes that.

    Args:
      target: what the original runs, or is to run.
      journal: a part of its own, which the caller clears before the next trial.
      data: None for the original's present data.
      nodes: the ids of further nodes that may have the app's data, in order of preference.
      before_judging: called when the services have started.

    Raises:
      UnavailableError, QuorumError: another turn should try again.
    """
    original, clone = turn.session_for(original_of(name)), turn.session_for(name)
    trial = _Trial(original, clone, turn.report, nodes=nodes, timeout_s=timeout_s, beat=turn.beat)
    try:
        target = with_present_restrictions(target, original.observe())
        if (plan := journal.load("plan", ClonePlan)) is None:
            plan = trial.plan(target, data)
            journal.save("plan", plan)
        create_clone(turn, clone, plan.request(target), journal=journal.part("rollout"))
        before_judging()
        return judge(clone, watched=target.watched, beat=turn.beat)
    except FormationError as exc:
        if isinstance(exc, TRANSIENT_ERRORS) and turn.may_retry:
            raise
        return judge_error(clone, exc)


def try_clone_from_client(
    session: AppSession,
    report: Reporter,
    name: str,
    target: Target,
    *,
    nodes: Sequence[str] = (),
    timeout_s: float | None = None,
) -> Verdict:
    """Like `try_clone` with the present data, for the owner's session of the original. The target may send files."""
    clone = AppSession(session.api, lambda: session.signer, name)
    try:
        target = with_present_restrictions(target, session.observe())
        plan = _Trial(session, clone, report, nodes=nodes, timeout_s=timeout_s).plan(target, None)
        schedule_expiry(clone, LIFETIME_S, plan.homes.values())
        start_clone(clone, report, plan, target)
        return judge(clone, watched=target.watched)
    except FormationError as exc:
        return judge_error(clone, exc)


@dataclass(frozen=True, slots=True)
class _Trial:
    original: AppSession
    clone: AppSession
    report: Reporter
    _: KW_ONLY
    nodes: Sequence[str]
    timeout_s: float | None
    beat: Callable[[], None] = lambda: None

    def plan(self, target: Target, data: CloneData | None) -> ClonePlan:
        """Make way for the clone, find room for it, and only then save the present data."""
        remove_clone(self.clone, Reporter(None), keeps_fetched=data is not None, beat=self.beat)
        homes = self._homes(target, data)
        data = data or present_data(self.original, self.report, target.services, beat=self.beat)
        return ClonePlan(name=self.clone.name, data=data, homes=homes, timeout_s=self.timeout_s)

    def _homes(self, target: Target, data: CloneData | None) -> dict[str, str]:
        observed = self.original.observe()
        if data is None:
            nodes = (*self.nodes, *standbys(self.original, observed), BESIDE_ORIGINAL)
            sizes_bytes = stored_bytes(volumes_with_data(self.original, target.services))
            fixed = {}
        else:
            nodes = (*self.nodes, BESIDE_ORIGINAL)
            sizes_bytes = {}
            fixed = {each.name: each.node_id for each in data.volumes}
        choose = partial(choose_homes, self.clone, observed, target, nodes, sizes_bytes=sizes_bytes, fixed=fixed)
        with suppress(NoRoomError):
            return choose()
        time.sleep(ROOM_WAIT_S)
        return choose()
