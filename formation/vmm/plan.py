"""Chooses the next step from a VM's observed state towards its goal. Does no I/O.

The caller runs the step and then observes again, until there is none. Steps are idempotent, because a crash can come between a
step and its record.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from formation.vmm.machine.steps import Step, Trait


class Goal(StrEnum):
    """A VM's desired state on this node."""

    RUNNING = "running"
    PAUSED = "paused"
    """Paused, with its memory kept. A VM without a process stays stopped; it is not booted in order to be paused."""
    STOPPED = "stopped"
    GONE = "gone"
    """The owner deleted the VM."""
    ELSEWHERE = "elsewhere"
    """Another node holds the VM."""
    UNPLACED = "unplaced"
    """No node holds the VM, and this node should not claim it."""
    CLAIM = "claim"
    """No node holds the VM, and this node should claim it."""
    LEAVING = "leaving"
    """This node is draining, and another node can take the VM."""
    STRANDED = "stranded"
    """This node's full disk has kept the VM down or uncopied for its failover delay, and another node can take it."""
    LEFT = "left"
    """This node released the VM, and no other node has claimed it yet."""
    MOVING = "moving"
    """The VM should move to another node with its disks, and with its memory if that is possible."""
    UNDECIDED = "undecided"
    """The VM is on two nodes because of a migration, and this node does not know yet which one holds it."""
    SPARE = "spare"
    """This node holds a replica that its service does not need."""
    LAPSED = "lapsed"
    """This node's lease has or may have expired; the VM must not run until it is claimed again."""
    PARKED = "parked"
    """A standby replica with data. Its disks stay here for its next start."""
    UNVERIFIED = "unverified"
    """This node has just started, and may not have learned yet that the VM was recovered, stopped or deleted."""
    NEW_POLICY = "new_policy"
    """This node holds the VM, and its owner has requested another failover policy."""
    BARRED = "barred"
    """This node holds the VM and keeps its disks, but its operator does not let it run here."""


class ReportedStatus(StrEnum):
    """The last status that this node reported for the VM's current generation."""

    NOTHING = "nothing"
    UNDER_WAY = "under_way"
    READY = "ready"
    PAUSED = "paused"
    STOPPED = "stopped"
    FAILED = "failed"


class AppVmState(StrEnum):
    """What a container's app VM allows."""

    REACHABLE = "reachable"
    ASLEEP = "asleep"
    PAUSED = "paused"
    """Its owner has paused it."""
    BUSY = "busy"
    """It is down, or its own worker decides what happens to its containers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """A VM's observed state on this node."""

    app_vm: AppVmState | None = None
    """None: the VM is not a container."""
    is_held: bool = False
    """The VM may have resources here: a ledger entry, a directory or reserved ports."""
    is_recorded: bool = False
    """The ledger has the VM under its current placement."""
    is_admitted: bool = True
    """The VM holds vCPUs and memory on this node."""
    has_image: bool = False
    has_nic: bool = False
    has_files: bool = False
    """The VM's directory exists."""
    must_restore: bool = False
    """The VM has no disks here, and has a point to start from."""
    must_retain: bool = False
    """If the VM leaves this node, its disks must be kept; see `Retention`."""
    is_attached: bool = False
    """The ports have been checked for the next boot."""
    must_begin_run: bool = False
    """The VM is a job that may not boot before it has opened a run."""
    must_end_run: bool = False
    """A run is open, but has no process here and may not get one."""
    is_coming: bool = False
    """Another node is sending the VM here."""
    has_come: bool = False
    """The VM was migrated here, and has not been resumed yet."""
    must_adopt: bool = False
    """A process from before the node restarted may exist, and has been neither adopted nor killed."""
    must_abort: bool = False
    must_reap: bool = False
    has_process: bool = False
    is_ready: bool = False
    """The guest is ready, and its health check has a verdict."""
    is_crashing: bool = False
    """Its service keeps ending before it is ready. Changes do not wait, because more memory may be the cure."""
    is_stopping: bool = False
    """The guest may have been told to shut down, so it cannot be kept."""
    is_paused: bool = False
    is_asleep: bool = False
    """The guest is saved to disk. It counts as a process."""
    must_sleep: bool = False
    must_wake: bool = False
    is_outdated: bool = False
    """The process must be replaced, because of a restart request or a changed boot configuration."""
    is_prepared: bool = True
    """The node has what the process that replaces it needs."""
    is_fitted: bool = True
    """The current spec revision has been applied as far as possible, and reported."""
    failure: str = ""
    """Why this generation failed, if that has not been reported yet."""
    said: ReportedStatus = ReportedStatus.NOTHING
    is_status_stale: bool = False
    """The guest's state or address is no longer as reported."""
    is_gone_reported: bool = False
    is_lapse_reported: bool = False
    is_bar_reported: bool = False
    is_bar_outdated: bool = False
    """The VM is down, and its status still says that it may not run here."""


# For these goals a migrated VM is resumed first, whatever happens to it next.
_HOLDING_GOALS = frozenset({Goal.RUNNING, Goal.PAUSED, Goal.STOPPED, Goal.LEAVING, Goal.SPARE, Goal.NEW_POLICY, Goal.BARRED})
# A container needs its app VM's guest for these. Its boot waits in the dependency gate, which reports why.
_GUEST_STEPS = frozenset({Step.STOP, Step.KILL, Step.SHUT_DOWN, Step.ABORT, Step.PAUSE, Step.RESUME})


def next_step(goal: Goal, seen: Observed) -> Step | None:
    """Return the first step towards the goal, if any."""
    step = _step_when_awake(goal, seen)
    if seen.app_vm is not None:
        return _step_of_container(goal, seen, step)
    if seen.is_asleep:
        return _step_when_asleep(goal, seen, step)
    is_idle = step is None and goal is Goal.RUNNING and seen.has_process
    return Step.SLEEP if is_idle and seen.must_sleep else step


def _step_of_container(goal: Goal, seen: Observed, step: Step | None) -> Step | None:
    if step is Step.CLAIM:
        return None
    if step not in _GUEST_STEPS or seen.app_vm is AppVmState.REACHABLE:
        return step
    if seen.app_vm is AppVmState.PAUSED:
        if goal is Goal.GONE:
            return Step.KILL
        return None if seen.said is ReportedStatus.PAUSED else Step.REPORT_PAUSED
    return Step.WAKE if seen.app_vm is AppVmState.ASLEEP else None


def _step_when_asleep(goal: Goal, seen: Observed, step: Step | None) -> Step | None:
    if step in (Step.ADOPT, Step.KILL):
        return step
    if goal is Goal.LAPSED:
        # The guest does not run, so it can keep its memory until the lease is settled.
        return Step.CLAIM
    if step is Step.SHUT_DOWN and goal is not Goal.GONE:
        # It may be running on another node.
        return Step.KILL
    if step is None or Trait.ASLEEP in step.traits:
        return Step.WAKE if seen.must_wake and goal in _HOLDING_GOALS else step
    return Step.WAKE


def _step_when_awake(goal: Goal, seen: Observed) -> Step | None:
    if seen.must_adopt:
        # Until then, any other step or report could be wrong.
        return Step.ADOPT
    if seen.must_reap:
        return Step.REAP
    if seen.must_abort:
        return Step.ABORT
    if seen.is_stopping and goal in (Goal.RUNNING, Goal.PAUSED, Goal.MOVING):
        return Step.STOP
    if seen.has_come and goal in _HOLDING_GOALS:
        return Step.TAKE
    if seen.must_end_run and goal in _HOLDING_GOALS:
        return Step.END_RUN
    if seen.is_bar_outdated and goal in (Goal.RUNNING, Goal.PAUSED, Goal.STOPPED):
        return Step.REPORT_BARRED
    match goal:
        case Goal.CLAIM:
            return Step.CLAIM
        case Goal.MOVING:
            return Step.MOVE
        case Goal.UNDECIDED:
            return None if seen.is_coming else Step.SETTLE
        case Goal.LAPSED:
            return _suspend(seen)
        case Goal.LEAVING:
            return Step.STOP if seen.has_process else Step.RELEASE
        case Goal.STRANDED:
            # The guest cannot write, so it cannot shut down either.
            return Step.KILL if seen.has_process else Step.RELEASE
        case Goal.SPARE:
            return Step.PARK
        case Goal.LEFT | Goal.PARKED:
            return _end_process(seen) if seen.has_process else None
        case Goal.UNVERIFIED:
            return None
        case Goal.NEW_POLICY:
            return Step.CONFIRM_POLICY
        case Goal.UNPLACED | Goal.ELSEWHERE:
            return _clear(seen)
        case Goal.GONE:
            return _bury(seen)
        case Goal.STOPPED:
            return _settle(seen)
        case Goal.BARRED:
            return _bar(seen)
        case Goal.PAUSED:
            return _halt(seen)
        case Goal.RUNNING:
            return _raise(seen)


def _raise(seen: Observed) -> Step | None:
    # A start creates a new generation, so a VM that is down in this one exited by itself and stays down.
    if seen.said in (ReportedStatus.FAILED, ReportedStatus.STOPPED):
        return Step.KILL if seen.has_process else _fit(seen)
    if seen.failure:
        return Step.KILL if seen.has_process else Step.FAIL
    if not seen.is_admitted and not seen.has_process:
        # Before any report, because every other phase counts as holding memory.
        return Step.ADMIT
    if not seen.is_recorded:
        return Step.HOLD
    if seen.has_process:
        if seen.is_outdated:
            return Step.STOP if seen.is_prepared else Step.PREPARE
        if seen.is_paused:
            return Step.RESUME
        if not seen.is_ready:
            if seen.is_status_stale or seen.said is ReportedStatus.PAUSED:
                return Step.REPORT_STARTING
            return Step.FIT if seen.is_crashing and not seen.is_fitted else Step.WAIT
        return _fit(seen) if seen.said is ReportedStatus.READY and not seen.is_status_stale else Step.REPORT_READY
    if seen.must_restore:
        return Step.RESTORE
    if not seen.has_image:
        return Step.FETCH
    if not seen.is_attached:
        return Step.ATTACH
    # Last, because whatever fails afterwards has spent the job's tick.
    return Step.BEGIN_RUN if seen.must_begin_run else Step.BOOT


def _end_process(seen: Observed) -> Step:
    # A paused guest may have migrated, and must not run another instruction here.
    return Step.KILL if seen.is_paused else Step.SHUT_DOWN


def _remove(seen: Observed) -> Step:
    return Step.RETAIN if seen.has_files and seen.must_retain else Step.REMOVE


def _suspend(seen: Observed) -> Step | None:
    if seen.has_process:
        return _end_process(seen)
    if seen.said is ReportedStatus.PAUSED:
        # The guest's memory is lost, and it is not booted in order to be paused.
        return Step.REPORT_STOPPED
    # A stopped or failed VM keeps its status without a lease.
    if seen.said in (ReportedStatus.UNDER_WAY, ReportedStatus.READY) and not seen.is_lapse_reported:
        return Step.REPORT_LAPSED
    return Step.CLAIM


def _settle(seen: Observed) -> Step | None:
    if seen.has_process:
        return Step.STOP
    return _fit(seen) if seen.said is ReportedStatus.STOPPED else Step.REPORT_STOPPED


def _bar(seen: Observed) -> Step | None:
    if seen.has_process:
        return Step.STOP
    if not seen.is_bar_reported:
        return Step.REPORT_BARRED
    # Its disks may not come back either.
    return None if seen.must_restore else _fit(seen)


def _halt(seen: Observed) -> Step | None:
    if not seen.has_process:
        return _fit(seen) if seen.said in (ReportedStatus.STOPPED, ReportedStatus.FAILED) else Step.REPORT_STOPPED
    if seen.said in (ReportedStatus.STOPPED, ReportedStatus.FAILED):
        return Step.KILL
    if seen.is_paused:
        # A paused guest cannot take part in a hot-plug, so changes wait until it resumes.
        return None if seen.said is ReportedStatus.PAUSED else Step.REPORT_PAUSED
    # Do not pause a guest halfway through its boot.
    if not seen.is_ready:
        return Step.WAIT
    if seen.failure:
        # Pausing failed: the VM keeps running, and its status shows why.
        return Step.REPORT_READY
    return None if seen.said is ReportedStatus.READY and not seen.is_status_stale else Step.PAUSE


def _fit(seen: Observed) -> Step | None:
    if seen.must_restore and not seen.has_process:
        # A stopped VM needs its disks too: for snapshots, and so that its previous node can delete the originals.
        return Step.RESTORE
    return None if seen.is_fitted else Step.FIT


def _bury(seen: Observed) -> Step | None:
    if not seen.is_held:
        return None
    if seen.has_process:
        return _end_process(seen) if seen.must_retain else Step.KILL
    if seen.has_nic or seen.has_files:
        return _remove(seen)
    return Step.FORGET if seen.is_gone_reported else Step.REPORT_GONE


def _clear(seen: Observed) -> Step | None:
    if not seen.is_held:
        return None
    if seen.has_process:
        return _end_process(seen)
    return _remove(seen) if seen.has_nic or seen.has_files else Step.FORGET
