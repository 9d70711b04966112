"""The one parser of status reasons, guest reports and exit reasons. Code decides by `Reason`, and never by a text.

Released nodes and guests send only these texts, so they are a wire format: `tests/wire/test_reasons.py` pins them. A guest
chooses its own reports, so no `Reason` may permit the deletion of data.
"""

from __future__ import annotations

import re
from enum import Enum, auto

WAITING_PREFIX = "waiting for "
NAS_VOLUME = "the NAS volume "
SERIAL_DEVICE = "the serial device "
REFUSED = ", which is refused: "
RESTORED = "restored from point"
CANNOT_RESTORE = "cannot restore"
MISSING_ON = " is missing on "
DAMAGED_ON = " is damaged on "
BEFORE_REPAIR = "the damaged original of a repaired disk"
"""An `Origin.reason`. It is stored and compared, so it never changes."""
NOT_HEALTHY_YET = "the service is not healthy yet: "
CHECK_FAILED = "the health check failed "
STALLED = "the guest is paused: "
DISK_FULL_REASON = "its node's disk is full"
POWERED_OFF = "the guest powered itself off"
LAPSED_REASON = "its lease could not be renewed: no quorum"
SPARE_REASON = "its service does not need it now"
EVICTED_BY = "evicted by the operator of "
NO_ROOM_FOR_OWNER = "its new owner has no room for it on this node: "
OVER_RESERVATION = "over its reservation: "
DISPLACED = "the clone was stopped, because other apps need its node's "
FETCHING = "fetching its image: "
NO_TARGET_YET = "it leaves as soon as another node can take it: "
WITH_RESTART = " with a restart: "
FOLDER_FAILED = "cannot use the host folder at "
FOLDERS_DIVIDED = "two of its host folders overlap without sharing locks, because different users have offered them"
IN_VM = "it runs in a VM, because "
NOT_ALLOWED_ON_HOST = "its node has not allowed it on the host"
BLOCKED = "no internet until its VPN's tunnel is up"
IN_MAINTENANCE = "in maintenance: the service is not running"


class Reason(Enum):
    """What a text says about a VM."""

    OTHER = auto()
    """The text is empty, or only informs."""
    SERVICE_ENDED = auto()
    """The service has ended, and its guest starts it again."""
    CRASH_LOOP = auto()
    WORKER_KILLED = auto()
    """The guest ran out of memory, and killed a process other than the service's main one."""
    HOOK_FAILED = auto()
    NOT_LISTENING = auto()
    BLOCKED = auto()
    """The guest keeps the service from the internet, because its VPN has no tunnel."""
    STARTING = auto()
    """The health check has not passed yet, and has retries left."""
    UNHEALTHY = auto()
    STALLED = auto()
    """The hypervisor has paused the guest by itself."""
    RESTARTING = auto()
    """The guest has ended or could not be booted, and its node will boot it again."""
    POWERED_OFF = auto()
    WAITING = auto()
    """Dependencies delay the boot."""
    CANNOT_RESTORE = auto()
    BARRED = auto()
    """The node's operator does not let the VM run."""
    LAPSED = auto()
    SPARE = auto()
    MAINTENANCE = auto()
    """The guest is up without its service, and runs commands."""

    @property
    def is_failing(self) -> bool:
        """Whether a guest runs, but its service keeps ending, has a failed hook or is unhealthy."""
        return self in (Reason.SERVICE_ENDED, Reason.CRASH_LOOP, Reason.HOOK_FAILED, Reason.UNHEALTHY)

    @property
    def is_guest_report(self) -> bool:
        """Whether the guest has reported this, and will withdraw it."""
        of_service = (Reason.SERVICE_ENDED, Reason.CRASH_LOOP, Reason.WORKER_KILLED, Reason.HOOK_FAILED, Reason.NOT_LISTENING)
        return self in (*of_service, Reason.BLOCKED)


_PREFIXES: dict[Reason, str | tuple[str, ...]] = {
    Reason.SERVICE_ENDED: ("the service ended", "the service ran out of memory", "the service could not be started"),
    Reason.CRASH_LOOP: "crash loop: ",
    Reason.WORKER_KILLED: "out of memory: ",
    Reason.HOOK_FAILED: "a post_start hook ended",
    Reason.NOT_LISTENING: "the service does not listen ",
    Reason.BLOCKED: BLOCKED,
    Reason.STARTING: NOT_HEALTHY_YET,
    Reason.UNHEALTHY: CHECK_FAILED,
    Reason.STALLED: STALLED,
    Reason.POWERED_OFF: POWERED_OFF,
    Reason.WAITING: WAITING_PREFIX,
    Reason.CANNOT_RESTORE: CANNOT_RESTORE,
    Reason.BARRED: (EVICTED_BY, NO_ROOM_FOR_OWNER),
    Reason.LAPSED: LAPSED_REASON,
    Reason.SPARE: SPARE_REASON,
    Reason.MAINTENANCE: IN_MAINTENANCE,
}
_RESTARTING = re.compile(r"; restarting in [^;,]+, for the \w+ time$")


def parse_reason(text: str | None) -> Reason:
    """Classify a text. If it has several parts, the first one decides."""
    if not text:
        return Reason.OTHER
    if _RESTARTING.search(text):
        return Reason.RESTARTING
    return next((reason for reason, prefix in _PREFIXES.items() if text.startswith(prefix)), Reason.OTHER)


def describe_restart(cause: str, *, pause: str, count: int) -> str:
    """Return the text of `Reason.RESTARTING`."""
    ending = "th" if count % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(count % 10, "th")
    return f"{cause}; restarting in {pause}, for the {count}{ending} time"


def reports_failed_hook(text: str) -> bool:
    """Whether a status reason is a failed `post_start` hook, also if its node is going to restart the service."""
    return text.startswith(_PREFIXES[Reason.HOOK_FAILED])


def reports_unusable_disk(text: str) -> bool:
    """Whether any part of a status reason or a copy's problem says that one of the VM's disks is missing or damaged."""
    return MISSING_ON in text or DAMAGED_ON in text


def reports_missing_attachment(text: str) -> bool:
    """Whether a status reason says that a container waits for a NAS or a serial device."""
    return text.startswith((WAITING_PREFIX + NAS_VOLUME, WAITING_PREFIX + SERIAL_DEVICE))


def reports_refused_mount(text: str) -> bool:
    """Whether a container waits for a NAS volume that will not work until someone changes a setting."""
    return reports_missing_attachment(text) and REFUSED in text


def reports_kill_for_memory(text: str) -> bool:
    """Whether any part of a status reason says that the VM's node has killed something in it to free memory."""
    return OVER_RESERVATION in text


def reports_folder_fault(text: str) -> bool:
    """Whether any part of a status reason says that a running guest's host folders do not work as they should."""
    return FOLDER_FAILED in text or FOLDERS_DIVIDED in text


def reports_block(text: str) -> bool:
    """Whether any part of a status reason says that a service behind a VPN is kept from the internet."""
    return BLOCKED in text


def reports_displacement(text: str) -> bool:
    """Whether any part of a status reason says that a clone has had to make room."""
    return DISPLACED in text


def reports_fetching(text: str) -> bool:
    """Whether any part of a status reason gives the progress of the image's download."""
    return FETCHING in text


def reports_damaged_backup(text: str) -> bool:
    """Whether the problem of a restore is that its source responds, but lacks a part."""
    return "is missing or damaged" in text


def reports_move_with_restart(text: str) -> bool:
    """Whether a status reason says that a drain moves the VM without its memory."""
    return WITH_RESTART in text


def reports_arrival(text: str) -> bool:
    """Whether any part of a status reason says how a move to this node has ended. Version 0.1.0 writes `came from`."""
    return any(part in text for part in ("migrated from", "came from", RESTORED, CANNOT_RESTORE))
