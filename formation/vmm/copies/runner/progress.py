"""Derives a VM's `CopyStatus` from its job, and reports changes.

It runs outside the job, so a job that is stuck shows as behind.
"""

from __future__ import annotations

import math

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.event.copies import CopyReported
from formation.core.model.copies import RESTORING, STRETCHED, BackupSet, CopyPolicy, CopyStatus, is_automatic
from formation.core.spec import VmRecord
from formation.state.change_feed import Level
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.runner.candidates import QUIET_S
from formation.vmm.copies.runner.job import CopyJob, own_head
from formation.vmm.dependencies import node_name

log = structlog.get_logger(__name__)

# Each report is an operation in the log.
REPORT_INTERVAL_S_MIN = 5.0
PROGRESS_INTERVAL_S_MIN = 15.0
# A shorter read or transfer is not shown. Nor is an ordinary point that is on time.
ACTIVITY_S_MIN = 5.0
PROBLEM_LENGTH_MAX = 256
NO_OTHER_NODE = "the cluster has no other node"


class CopyReporter:
    """Reports the status of one job."""

    def __init__(self, context: CopyContext, job: CopyJob) -> None:
        self._context = context
        self._job = job
        self._started_s = trio.current_time()
        self._started_ms = self._context.now_ms()
        self._reported_s = -math.inf
        self._caught_up_s: dict[str, float] = {}
        """Holder -> when it last had the head, or was chosen."""

    def report(self, record: VmRecord) -> None:
        """Append the status if it differs from the one in the state."""
        state, now_s = self._context.state, trio.current_time()
        shown = state.view.vm(record.vm_id, Level.OBSERVED)
        before = (shown or record).status.copy
        status = self._status(record, before)
        is_progress = _without_progress(status) == _without_progress(before) and status.activity != RESTORING
        if status == before or now_s < self._reported_s + (PROGRESS_INTERVAL_S_MIN if is_progress else REPORT_INTERVAL_S_MIN):
            return
        # Without a quorum reports would pile up, so only a change between current and behind is written.
        if not state.status().has_quorum and bool(status.behind_since_ms) == bool(before.behind_since_ms):
            return
        self._reported_s = now_s
        try:
            event = CopyReported(trace_id=record.trace_id, status=status)
            state.append_event_nowait(event, record.vm_id)
        except FormationError as exc:
            log.debug("copy.not_reported", vm_id=record.vm_id, error=exc.message)

    def _status(self, record: VmRecord, before: CopyStatus) -> CopyStatus:
        job, policy = self._job, record.spec.copies
        backup_set = self._context.state.view.backup_set(record.vm_id, Level.FINAL)
        behind_since_ms, problem = 0, ""
        if policy is not None and is_automatic(policy):
            behind_since_ms = self._behind_since_ms(policy, backup_set, before)
            # After a restart, the last problem stands until this node has looked for itself.
            is_known = job.has_planned or trio.current_time() >= self._started_s + QUIET_S
            problem = self._problem(policy, backup_set)[:PROBLEM_LENGTH_MAX] if is_known else before.problem
        if (restore := self._context.live.progress_of(record.vm_id)) is not None:
            return CopyStatus(
                behind_since_ms=behind_since_ms,
                problem=restore.problem[:PROBLEM_LENGTH_MAX],
                activity=RESTORING,
                done_bytes=restore.done_bytes,
                total_bytes=restore.total_bytes,
            )
        activity, work = ("reading", job.reading) if job.reading is not None else ("sending", None)
        work = work or min(job.sending.values(), key=lambda sending: sending.started_s, default=None)
        is_routine = bool(job.copied_ms) and not (behind_since_ms or problem or job.requests)
        if work is None or is_routine or trio.current_time() < work.started_s + ACTIVITY_S_MIN:
            return CopyStatus(behind_since_ms=behind_since_ms, problem=problem)
        return CopyStatus(
            behind_since_ms=behind_since_ms,
            problem=problem,
            activity=activity,
            done_bytes=work.done_bytes,
            total_bytes=work.total_bytes,
        )

    def _behind_since_ms(self, policy: CopyPolicy, backup_set: BackupSet | None, before: CopyStatus) -> int:
        now_ms, limit_ms = self._context.now_ms(), 2 * policy.every_s * 1000
        if copied_ms := self._job.copied_ms:
            return copied_ms if now_ms > copied_ms + limit_ms else 0
        if before.behind_since_ms or now_ms <= self._started_ms + limit_ms:
            return before.behind_since_ms
        points = () if backup_set is None else backup_set.points
        copies_ms = [point.taken_ms for point in points if point.copy_holders]
        return max(copies_ms, default=self._started_ms)

    def _problem(self, policy: CopyPolicy, backup_set: BackupSet | None) -> str:
        job, now_s = self._job, trio.current_time()
        if job.problem or backup_set is None:
            return job.problem
        head = own_head(backup_set)
        holders = [one for one in backup_set.holders if one != self._context.node_id]
        self._caught_up_s = {
            one: now_s if head is not None and one in head.holders else self._caught_up_s.get(one, now_s) for one in holders
        }
        troubles = {one: job.candidates.trouble(one) or self._lag(one, policy) for one in holders}
        if sum(not trouble for trouble in troubles.values()) >= policy.count:
            return STRETCHED if job.cadence.is_stretched(policy.every_s) else ""
        if len(holders) < policy.count:
            troubles = job.candidates.rejections | troubles
        phrases = sorted(f"{self._name(one)} {trouble}" for one, trouble in troubles.items() if trouble)
        if phrases:
            return "; ".join(phrases)
        if not holders and (trouble := job.candidates.trouble(self._context.node_id)):
            return f"its own node {trouble}"
        if not holders:
            return NO_OTHER_NODE
        noun = "nodes" if len(holders) > 1 else "node"
        return f"the cluster has only {len(holders)} other {noun} for {policy.count} copies"

    def _lag(self, node_id: str, policy: CopyPolicy) -> str:
        is_late = trio.current_time() > self._caught_up_s[node_id] + max(2 * policy.every_s, QUIET_S)
        return "is still receiving its copy" if is_late and node_id in self._job.sending else ""

    def _name(self, node_id: str) -> str:
        return node_name(self._context.state.view, node_id)


def _without_progress(status: CopyStatus) -> tuple[int, str, str]:
    return status.behind_since_ms, status.problem, status.activity
