"""Remembers the failed moves of a VM, so that a drain tries another target or another way, and in the end gives up."""

from __future__ import annotations

from collections.abc import Collection

from formation.core.errors import ConflictError, FormationError
from formation.core.spec import NodeRecord, VmRecord
from formation.vmm.migration.choice import Pick

# Attempts per target, for errors that may pass.
TRY_COUNT_MAX = 3
# If this many targets fail, the cause is probably on the source.
TARGET_COUNT_MAX = 3
# Each attempt that fails after the guest's shutdown is an outage, so few of those are made, whatever their targets.
SHUTDOWN_COUNT_MAX = 2


class Attempts:
    """The attempts to move one VM since the operator's last request."""

    def __init__(self, pick: Pick) -> None:
        self.live_rejections: dict[str, str] = {}
        """Node id -> why the live migration to that node has failed."""
        self.no_live_target = ""
        """Why no node can take the guest while it runs. This does not prevent a move of its disks."""
        self.failure = ""
        """The last cause, once there are no more automatic retries."""
        self.shutdown_count = 0
        self._pick = pick
        self._target = ""
        self._try_count = 0
        self._failed_targets: set[str] = set()

    def pick(self, record: VmRecord, to: str, *, without: Collection[str] = (), restarts: bool = False) -> NodeRecord:
        """Choose a drain's target as `Pick` does, and pass over those that have failed."""
        self._target = ""
        node = self._pick(record, to, without={*without, *self._failed_targets}, restarts=restarts)
        self._target = node.node_id
        return node

    def note_failure(self, record: VmRecord, error: FormationError) -> None:
        """Count a failed attempt against its target, which may have an obstacle that the allocator cannot see."""
        target, self._target = self._target, ""
        self._try_count += 1
        may_retry = self.shutdown_count < SHUTDOWN_COUNT_MAX
        if may_retry and error.retryable and self._try_count < TRY_COUNT_MAX:
            return
        if may_retry and target and self._has_other_target(record, {*self._failed_targets, target}):
            self._failed_targets.add(target)
            self._try_count = 0
        else:
            self.failure = error.message

    def _has_other_target(self, record: VmRecord, failed: Collection[str]) -> bool:
        if len(failed) >= TARGET_COUNT_MAX:
            return False
        try:
            self._pick(record, "", without=failed, restarts=True)
        except ConflictError:
            return False
        return True
