"""Per-VM state that the node keeps in memory, because it cannot be observed again: the guest, and small records beside it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from formation.core.errors import FormationError
from formation.core.event.jobs import JobEnded
from formation.core.model.images.kernel import KernelBuild
from formation.core.spec import Resources, VmSpec, VmStatus
from formation.vmm.dependencies import Image
from formation.vmm.guest.activity import ActivityMeter
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.machine.states import Absent, Asleep, Guest, Present, Unadopted, Waking
from formation.vmm.machine.status import Notice
from formation.vmm.machine.steps import Step, Trait
from formation.vmm.machine.transition import GuestEvent, apply
from formation.vmm.plan import Goal, ReportedStatus

# 1, 2, 4, 8, 16, 30, 30 s: long enough for a peer to restart or a port to be freed.
RETRY_COUNT_MAX = 7
RETRY_PAUSE_S_MIN = 1.0
RETRY_PAUSE_S_MAX = 30.0


class Setback(NamedTuple):
    """Something that fails a definition's trial, even if the restart policy would try again."""

    recipe: str
    """The definition's `boot_digest`."""
    reason: str
    booted_ms: int = 0


class Failure(NamedTuple):
    """Why a generation does not reach its goal, until that is reported."""

    generation: int = -1
    reason: str = ""
    is_clean: bool = False
    """The guest or its service has ended without an error, so the VM is stopped."""


class Reported(NamedTuple):
    """The last status that this process has reported."""

    generation: int = -1
    status: ReportedStatus = ReportedStatus.NOTHING
    reason: str = ""
    """The part of its reason that came from `derive_status`."""
    is_lapse: bool = False


@dataclass(slots=True)
class CurrentStep:
    """The step that the VM's worker is running."""

    step: Step
    goal: Goal
    scope: trio.CancelScope
    is_draining: bool = False
    """It still waits for requests to finish, and has not touched the guest yet."""


@dataclass(slots=True, kw_only=True)
class Backoff:
    """The retries of one request of the VM's owner."""

    request: tuple[int, int] | None = None
    """The spec's generation and boot revision."""
    failed: tuple[Step, Goal] | None = None
    failed_count: int = 0
    error: str = ""
    restart_count: int = 0
    """Restarts since the last long run."""
    until_s: float = 0.0
    """The time on trio's clock before which `goal` is not retried. Other goals need not wait."""
    goal: Goal | None = None

    def delays(self, step: Step, goal: Goal) -> bool:
        """Whether a step must still wait."""
        is_exempt = Trait.URGENT in step.traits and self.failed != (step, goal)
        return goal is self.goal and trio.current_time() < self.until_s and not is_exempt

    def note_failure(self, step: Step, goal: Goal, error: str) -> float:
        """Record a failed step, and return the seconds until its retry."""
        self.failed_count = self.failed_count + 1 if self.failed == (step, goal) else 1
        self.failed, self.error = (step, goal), error
        return min(RETRY_PAUSE_S_MIN * 2.0 ** min(self.failed_count - 1, RETRY_COUNT_MAX), RETRY_PAUSE_S_MAX)

    def note_success(self, step: Step) -> None:
        """Reset the count if this is the step that failed. Earlier steps are repeated before each retry."""
        if self.failed is not None and self.failed[0] is step:
            self.failed, self.failed_count, self.error = None, 0, ""


@dataclass(slots=True, kw_only=True)
class Provisions:
    """What `Provisioner` has prepared or applied."""

    image: Image | None = None
    is_attached: bool = False
    gathered: str = ""
    """The `boot_digest` for which `image` and the ports were prepared."""
    prepared: str = ""
    """The `boot_digest` whose image and secrets were fetched before the previous guest stopped."""
    has_own_init: bool = False
    """Whether the last booted guest runs its own init system, which takes longer to become ready."""
    fitted_revision: int | None = None
    """The last spec revision that was applied and reported."""
    peak_memory_mib: int = 0
    """The most that an app VM was seen to use, which decides its ceiling."""
    must_refit: bool = False
    """Whether the revision must be applied again, because that ceiling has risen or a container lacks a volume."""


@dataclass(slots=True, kw_only=True)
class KernelState:
    """What `GuestKernels` knows about one VM."""

    started_ms: int | None = None
    """The start time of the guest that `running` and `on_trial` describe."""
    running: KernelBuild | None = None
    on_trial: tuple[str, str] | None = None
    """The name and kernel version of the update that it was booted with, if that is new to the VM."""
    failed: set[str] = field(default_factory=set)
    """The names of the updates with which the VM did not boot."""


@dataclass(slots=True, kw_only=True)
class JobState:
    """What `JobRunner` knows about one job."""

    permitted_run: int = 0
    """The run that this process has opened, and has not tried to boot yet; 0: none."""
    run_end: JobEnded | None = None
    """How the last run ended, as far as this process has seen."""
    reported_boot_ms: int | None = None
    """The start time of the last guest whose end was recorded."""
    remove_at_s: float = 0.0
    """The time on trio's clock before which the removal of a finished job is not repeated."""


@dataclass(slots=True, kw_only=True)
class SleepState:
    """What `Sleeper` knows about one VM."""

    is_requested: bool = False
    """A user asked for the next sleep, so the guest need not be idle."""
    failed_wake_count: int = 0
    """The processes in a row that did not start."""
    memory_mib: int = 0
    """The size of the guest at the last attempt to wake it, for a VM that no longer has a record."""
    reserved_percent: int = 100
    """The share of its memory and vCPUs that is reserved while it sleeps."""
    followed: BootedVm | None = None
    """The process or saved guest that a task is watching."""
    meter: ActivityMeter | None = None
    session_count: int = 0
    """The commands and consoles that are attached."""
    session_ended_s: float = 0.0
    """When the last of them ended."""
    retry_at_s: float = 0.0
    """The time on trio's clock before which a failed save is not repeated."""
    error: FormationError | None = None
    """Why the last sleep or wake failed."""
    reported: tuple[tuple[bool, int], VmStatus] | None = None
    """The flag and share that were last reported, with the status that they replace."""


@dataclass(slots=True, kw_only=True)
class RuntimeState:
    """One VM's state on this node."""

    _guest: Guest = field(default_factory=Absent)
    doing: CurrentStep | None = None
    is_surveyed: bool = False
    """Whether this process has looked for the container in its app VM."""
    has_queued_progress: bool = False
    """Whether progress was reported since the last retry was. The state may not show it yet."""
    backoff: Backoff = field(default_factory=Backoff)
    provisions: Provisions = field(default_factory=Provisions)
    kernel: KernelState = field(default_factory=KernelState)
    job: JobState = field(default_factory=JobState)
    sleep: SleepState = field(default_factory=SleepState)
    setback: Setback | None = None
    failure: Failure = field(default_factory=Failure)
    reported: Reported = field(default_factory=Reported)
    notices: dict[Notice, str] = field(default_factory=dict)
    dependency_wait: str = ""
    """What the next boot is waiting for, as a status reason; empty: nothing."""
    refreshed_for: tuple[int, int] | None = None
    """The generation and revision for which a container has restarted its app VM. No file system can cause a loop."""
    claim_needs: Resources | None = None
    """Resources reserved for a claim whose outcome the state does not show yet."""
    granted: Resources | None = None
    """What this node has reserved for a placed VM, which its certified status may not show yet."""
    snapshot_mib: int = 0
    """The space of its snapshots, including any that are being taken, which its status may not show yet."""
    owner_violation: str = ""
    """Why the VM does not fit the limits of the account to which it was transferred."""

    @property
    def guest(self) -> Guest:
        """The guest's state. Only `post` changes it."""
        return self._guest

    def post(self, event: GuestEvent) -> bool:
        """Apply an event, and return whether the guest's state has changed."""
        before, self._guest = self._guest, apply(self._guest, event)
        return self._guest != before

    @property
    def vm(self) -> BootedVm | None:
        """The process or the saved guest."""
        return self._guest.vm if isinstance(self._guest, Present) else None

    @property
    def live_vm(self) -> BootedVm | None:
        """Like `vm`, but None as soon as the process has exited."""
        return vm if (vm := self.vm) is not None and not vm.has_ended else None

    @property
    def must_adopt(self) -> bool:
        """Whether a process from before the node restarted may exist."""
        return isinstance(self._guest, Unadopted)

    @property
    def is_asleep(self) -> bool:
        """Whether `vm` is a saved guest."""
        return isinstance(self._guest, (Asleep, Waking))

    @property
    def is_dormant(self) -> bool:
        """Whether the guest is saved, and is not being resumed."""
        return isinstance(self._guest, Asleep)

    def is_doing(self, trait: Trait) -> bool:
        """Whether the worker is running a step with this trait."""
        return self.doing is not None and trait in self.doing.step.traits

    def note_request(self, spec: VmSpec) -> bool:
        """Forget the backoff and the notices of an earlier request. Returns whether the VM's definition has changed."""
        before, request = self.backoff.request, (spec.generation, spec.boot_revision)
        if before != request:
            self.backoff = Backoff(request=request)
            self.notices.clear()
        return before is not None and before[1] != spec.boot_revision

    def fail(self, reason: str, *, generation: int, is_clean: bool = False) -> None:
        """Mark this generation as failed, and clear the backoff."""
        self.failure, self.backoff = Failure(generation, reason, is_clean), Backoff(request=self.backoff.request)

    def note_reported(self, status: ReportedStatus, *, generation: int, reason: str = "", is_lapse: bool = False) -> None:
        """Record the last reported status."""
        self.reported = Reported(generation, status, reason, is_lapse)
        if status in (ReportedStatus.STOPPED, ReportedStatus.FAILED):
            self.granted = None
