"""The steps that a VM's worker can run, and the one table of their properties."""

from __future__ import annotations

from enum import Flag, StrEnum, auto
from typing import Self


class Trait(Flag):
    """A property of a step. A step without any is retried for ever, is cancelled by a new goal, and wakes a sleeping guest."""

    NONE = 0
    FATAL = auto()
    """Its retries are limited."""
    URGENT = auto()
    """It does not wait for the backoff of another step."""
    STUBBORN = auto()
    """It cannot be taken back, so only the loss of the VM cancels it."""
    ATOMIC = auto()
    """Nothing cancels it once it has begun."""
    DOWNLOADS = auto()
    """A new definition cancels it, and so does the failure of the guest."""
    DRAINS = auto()
    """It may signal or pause the guest, which is first taken out of rotation. Health checks do not count meanwhile."""
    KEEPS_RUNNING = auto()
    """It pauses the guest only briefly."""
    ASLEEP = auto()
    """It does not need the guest awake."""
    PROVISIONS = auto()
    """The VM is not running yet, so its failures are reported with `vm.scheduled`."""
    OPENS_DISKS = auto()
    REPLACES_DISKS = auto()
    """No point may be taken meanwhile."""
    HOLDS_CONTAINERS = auto()
    """An app VM's containers neither start nor stop meanwhile."""
    UNTIMED = auto()
    """Its duration does not count against a trial, because it has its own limit."""


class Step(StrEnum):
    """One reconciliation step. It cannot be declared without its traits."""

    traits: Trait

    def __new__(cls, name: str, traits: Trait) -> Self:
        """Create a member."""
        step = str.__new__(cls, name)
        step._value_, step.traits = name, traits
        return step

    ADOPT = "adopt", Trait.STUBBORN | Trait.PROVISIONS | Trait.ASLEEP
    """Adopt the process from before a node restart, or make sure that there is none."""
    ABORT = "abort", Trait.URGENT | Trait.STUBBORN | Trait.DRAINS
    """Stop a guest that is of no more use."""
    REAP = "reap", Trait.URGENT | Trait.ATOMIC
    """Apply the restart policy to a guest that has ended."""
    CLAIM = "claim", Trait.STUBBORN
    ADMIT = "admit", Trait.PROVISIONS
    """Reserve vCPUs and memory for a VM that holds none, or report that it cannot start."""
    HOLD = "hold", Trait.PROVISIONS | Trait.ASLEEP
    """Add the VM to the ledger, and report it as scheduled."""
    RESTORE = "restore", Trait.PROVISIONS | Trait.UNTIMED
    """Rebuild the VM's disks from a point."""
    FETCH = "fetch", Trait.FATAL | Trait.PROVISIONS | Trait.UNTIMED | Trait.DOWNLOADS
    ATTACH = "attach", Trait.FATAL | Trait.PROVISIONS
    BEGIN_RUN = "begin_run", Trait.NONE
    """Open a job's run in the cluster, which permits one boot."""
    END_RUN = "end_run", Trait.NONE
    """Close a job's run that has no process."""
    BOOT = "boot", Trait.FATAL | Trait.PROVISIONS | Trait.REPLACES_DISKS | Trait.OPENS_DISKS
    WAIT = "wait", Trait.NONE
    """Wait for the guest to become ready, which schedules another reconciliation."""
    REPORT_STARTING = "report_starting", Trait.NONE
    """Report why the guest is not ready yet."""
    REPORT_READY = "say_ready", Trait.ASLEEP
    PAUSE = "pause", Trait.FATAL | Trait.DRAINS | Trait.HOLDS_CONTAINERS
    RESUME = "resume", Trait.NONE
    REPORT_PAUSED = "say_paused", Trait.NONE
    SLEEP = "sleep", Trait.HOLDS_CONTAINERS
    """Save the guest to disk, and end its process."""
    WAKE = "wake", Trait.ATOMIC | Trait.PROVISIONS
    FIT = "fit", Trait.DRAINS | Trait.KEEPS_RUNNING | Trait.OPENS_DISKS | Trait.HOLDS_CONTAINERS
    """Apply spec changes as far as possible without a restart, and report the result."""
    FAIL = "fail", Trait.PROVISIONS
    """Release the VM's ports, and report the failure."""
    PREPARE = "prepare", Trait.UNTIMED | Trait.DOWNLOADS
    """Fetch what the next boot needs, while the outdated guest still runs."""
    STOP = "stop", Trait.STUBBORN | Trait.DRAINS | Trait.UNTIMED
    KILL = "kill", Trait.DRAINS | Trait.ASLEEP
    """Stop without asking the guest, because its data is discarded or it must not run here any more."""
    SHUT_DOWN = "shut_down", Trait.ATOMIC | Trait.DRAINS
    """Stop gracefully without reporting it: the VM may no longer run here, but its data matters."""
    CONFIRM_POLICY = "confirm_policy", Trait.STUBBORN
    RELEASE = "release", Trait.NONE
    """Release the lease, so that another node can claim the VM at once."""
    MOVE = "move", Trait.DRAINS | Trait.KEEPS_RUNNING | Trait.HOLDS_CONTAINERS
    """Send the VM to another node, until it is paused on both, or is down and both have its disks."""
    SETTLE = "settle", Trait.NONE
    """Transfer the lease, or find out which node holds it."""
    TAKE = "take", Trait.STUBBORN
    """Resume a VM that was migrated here."""
    PARK = "park", Trait.STUBBORN | Trait.DRAINS
    """Once the stop is certified, stop the replica, report it as standby, and release its lease."""
    REPORT_LAPSED = "say_lapsed", Trait.NONE
    """Report that the VM is down because its lease expired."""
    REPORT_STOPPED = "say_stopped", Trait.NONE
    REPORT_BARRED = "report_barred", Trait.NONE
    """Report that the VM is down, and why it may not run here or that it may again."""
    REMOVE = "remove", Trait.REPLACES_DISKS
    RETAIN = "retain", Trait.REPLACES_DISKS
    """This step works like REMOVE, but keeps the disks and snapshots as a retained set."""
    REPORT_GONE = "say_gone", Trait.NONE
    FORGET = "forget", Trait.NONE
