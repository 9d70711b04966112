"""Follows one VM through the polls of a wait, and decides when it has settled or will not stay up. Pure."""

from __future__ import annotations

import math

from formation.apps.planning.observed import ObservedVm
from formation.core.model.workload.reasons import Reason, parse_reason, reports_failed_hook
from formation.core.spec import VmPhase, VmSpec

# A guest withdraws its report of a crash loop once the service has run this long.
STEADY_S = 10.0
# A guest starts a service again 1, 3 and 7 s after its first end. Each of these attempts has time to become steady.
CRASH_LOOP_S_MAX = 20.0
# The pause between two attempts grows with the age of the loop, up to 30 s.
FAILING_S_MAX = 45.0
# With the pauses between them, attempts that end at once use less, even in an emulated guest.
ATTEMPT_CPU_PERCENT = 60


class StartWatch:
    """The history of one VM's status. Times are monotonic."""

    def __init__(self, spec: VmSpec, *, now_s: float) -> None:
        self._spec = spec
        self._now_s = self._down_at_s = self._well_at_s = self._silent_at_s = now_s
        self._is_first_poll = True
        self._is_in_long_attempt = False
        self._is_old_loop = self._has_failed_hook = False
        self.is_up = False
        self.is_failing = False
        self.is_looping = False
        self.is_broken = False
        """Whether it has failed, and has not recovered since."""

    def note(self, vm: ObservedVm, *, now_s: float) -> None:
        """Record the result of a poll."""
        spec, reason, self._now_s = self._spec, parse_reason(vm.reason), now_s
        if not (vm.is_current and vm.is_serving):
            self._silent_at_s = now_s
        # A restart is reported for a minute afterwards, so a service that answers again or stays up counts as recovered.
        is_checked = bool(spec.health or spec.expose or spec.publish)
        has_recovered = vm.is_serving and (is_checked or now_s - self._silent_at_s >= STEADY_S)
        self.is_failing = vm.is_current and vm.is_failing and not has_recovered
        self.is_looping = self.is_failing and reason is Reason.CRASH_LOOP
        self._is_in_long_attempt = vm.load.cpu_percent >= ATTEMPT_CPU_PERCENT
        self._has_failed_hook = self.is_failing and reports_failed_hook(vm.reason)
        self.is_up = vm.is_current and vm.phase is VmPhase.RUNNING and not self.is_failing and spec.job is None
        # A guest that boots again has not recovered yet. One that has never been healthy may only be slow, as in a trial.
        is_slow = vm.phase is not VmPhase.RUNNING and reason in (Reason.STARTING, Reason.UNHEALTHY)
        self.is_broken = (self.is_failing or self.is_broken) and not (self.is_up or is_slow or vm.is_waiting)
        if not self.is_up:
            self._down_at_s = now_s
        if not self.is_broken:
            self._well_at_s = now_s
        if self._is_first_poll:
            self._is_first_poll, self._is_old_loop = False, self.is_looping

    @property
    def up_s(self) -> float:
        """How long it has been up."""
        return self._now_s - self._down_at_s

    def has_given_up(self, *, excused_at_s: float, is_patient: bool) -> bool:
        """Whether it keeps failing, although it has had another attempt since it last had an excuse.

        As in Docker, a `post_start` hook has only one attempt.

        Args:
          excused_at_s: when something that it may need was last on its way.
          is_patient: no working version is kept waiting, so only a service that ends at once is given up.
        """
        if self._has_failed_hook:
            return True
        if not self.is_failing or (is_patient and (self._is_in_long_attempt or not self.is_looping)):
            return False
        excused_at_s = max(excused_at_s, self._well_at_s)
        age_s = math.inf if is_patient and self._is_old_loop else excused_at_s - self._well_at_s
        limit_s = min(CRASH_LOOP_S_MAX + age_s, FAILING_S_MAX) if self.is_looping else FAILING_S_MAX
        return self._now_s - excused_at_s > limit_s
