"""The decisions of an unattended update. Pure.

Rules: (1) data goes back only between a failed `APPLY` and `RESUME`; (2) the gate opens only in `RESUME`, from which no
path leads back; (3) images are blamed only if the present ones pass where they have failed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from msgspec.structs import replace

from formation.core.workflows.update_history import Attempt, Ending, History, Rejection, Result, Stage

# One for each service that an app can have. They take a third of the journal.
REJECTION_COUNT_MAX = 64
TEXT_LENGTH_MAX = 300
# With a short `every`, a lasting fault would otherwise keep the machine busy, or the app without traffic.
RETRY_PAUSE_MS = 3_600_000
CRASH = "crash"
"""The shortfall of a changed service that has crashed. The other checks were then not made."""


class Signal(Enum):
    """How a stage has ended."""

    PASSED = auto()
    FAILED = auto()
    """The app's software does not work."""
    FAULT = auto()
    """Something else is in the way, such as a full disk or a lost node."""
    EXCUSED = auto()
    """The present version has the same shortfalls in a sealed clone."""
    OVERTAKEN = auto()
    """The owner has changed the app or its workflow."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The end of a stage, and its cause."""

    signal: Signal
    cause: str = ""
    hint: str = ""
    details: str = ""
    """A guest's output. It may contain secrets, so it is never stored."""
    shortfalls: Mapping[str, str] = field(default_factory=dict)
    """If the failure may come from the seal alone: its ports, its mounts, its ends or `CRASH`, each with a sentence."""
    is_early: bool = False
    """A clone's services have not even started."""


PASSED = Finding(Signal.PASSED)
OVERTAKEN = Finding(Signal.OVERTAKEN)

_AFTER_PASS = {
    Stage.INSPECT: Stage.REHEARSE,
    Stage.REHEARSE: Stage.PREPARE,
    Stage.PREPARE: Stage.BACK_UP,
    Stage.BACK_UP: Stage.APPLY,
    Stage.RESTORE: Stage.RESTART,
    Stage.RESTART: Stage.RESUME,
    Stage.WATCH: Stage.DONE,
}
_AFTER_FAILURE = {
    Stage.INSPECT: (Stage.DONE, Ending.SKIPPED),
    Stage.REHEARSE: (Stage.COMPARE, Ending.REJECTED),
    Stage.COMPARE: (Stage.DONE, Ending.NOT_REHEARSED),
    Stage.PREPARE: (Stage.DONE, Ending.SKIPPED),
    Stage.BACK_UP: (Stage.RESTART, Ending.SKIPPED),
    Stage.APPLY: (Stage.RESTORE, Ending.UNDONE),
    Stage.RESTORE: (Stage.HALT, Ending.HALTED),
    Stage.RESTART: (Stage.RESUME, Ending.BROKEN),
    Stage.WATCH: (Stage.DONE, Ending.FAILED_LATER),
}
_WITH_NEW_IMAGES = (Stage.REHEARSE, Stage.APPLY, Stage.WATCH)


def advance(attempt: Attempt, finding: Finding, *, allows_unrehearsed: bool, now_ms: int) -> Attempt | None:
    """Return an attempt after its stage has ended; None if it is dropped without a result."""
    stage, result, cause = attempt.stage, attempt.result, finding.cause[:TEXT_LENGTH_MAX]
    failed = replace(result, cause=cause, hint=finding.hint[:TEXT_LENGTH_MAX], is_blamed=False)
    if stage is Stage.REHEARSE:
        attempt = replace(attempt, shortfalls=dict(finding.shortfalls), has_failed_early=finding.is_early)
    match stage, finding.signal:
        case Stage.HALT, _:
            stage = Stage.RESUME
        case Stage.RESUME, signal if attempt.is_offline:
            attempt = replace(attempt, is_offline=False)
            if signal in (Signal.FAILED, Signal.FAULT):
                result = replace(failed, ending=Ending.FAILED_LATER, is_blamed=signal is Signal.FAILED)
        case Stage.RESUME, _:
            stage = Stage.WATCH if result.ending is Ending.UPDATED else Stage.DONE
        case Stage.WATCH, Signal.OVERTAKEN | Signal.FAULT:
            stage = Stage.DONE
        case _, Signal.OVERTAKEN if stage.is_gated:
            stage, result = Stage.RESUME, replace(result, ending=Ending.INTERRUPTED)
        case _, Signal.OVERTAKEN:
            return None
        case (Stage.REHEARSE, Signal.FAULT) | (Stage.COMPARE, Signal.FAILED):
            if allows_unrehearsed:
                attempt = replace(attempt, needs_egress=stage is Stage.COMPARE)
                stage, result = Stage.PREPARE, Result(digests=result.digests, why_unrehearsed=cause)
            else:
                stage, result = Stage.DONE, replace(failed, ending=Ending.NOT_REHEARSED)
        case Stage.COMPARE, Signal.EXCUSED:
            attempt = replace(attempt, excused=(*attempt.excused, *attempt.shortfalls))
            stage, result = Stage.REHEARSE if CRASH in attempt.shortfalls else Stage.PREPARE, Result(digests=result.digests)
        case Stage.COMPARE, Signal.PASSED:
            stage, result = Stage.DONE, replace(failed, is_blamed=True) if cause else result
        case Stage.APPLY, Signal.PASSED:
            attempt = replace(attempt, is_offline=not attempt.needs_egress)
            stage, result = Stage.RESUME, replace(result, ending=Ending.UPDATED)
        case Stage.APPLY, signal if attempt.needs_egress:
            stage, result = Stage.RESUME, replace(failed, ending=Ending.FAILED_LATER, is_blamed=signal is Signal.FAILED)
        case _, Signal.PASSED:
            stage = _AFTER_PASS[stage]
        case _:
            is_blamed = finding.signal is Signal.FAILED and stage in _WITH_NEW_IMAGES
            is_blamed |= result.is_blamed and stage is Stage.RESTORE
            stage, ending = _AFTER_FAILURE[stage]
            result = replace(failed, ending=ending, is_blamed=is_blamed)
    return replace(attempt, stage=stage, result=result, since_ms=now_ms, setback_count=0)


def weigh(shortfalls: Mapping[str, str], present: Finding) -> Finding:
    """Return the end of `COMPARE`, given the shortfalls of the failed rehearsal and the finding about the present version.

    It passes if the new version is to blame. It then has a cause only if the rehearsal's own no longer holds.
    """
    if present.signal is not Signal.FAILED:
        return present
    if not present.shortfalls:
        cause = f"its present version does not work in a sealed clone either: {present.cause}"
        return Finding(Signal.FAILED, cause, "it may need the internet or another app to start", present.details)
    own = [cause for key, cause in shortfalls.items() if key not in present.shortfalls]
    if shortfalls and not own:
        return Finding(Signal.EXCUSED)
    return PASSED if len(own) == len(shortfalls) else Finding(Signal.PASSED, own[0])


def untried(history: History, moved: Mapping[str, str]) -> dict[str, str]:
    """Leave out the digests that have failed, or from which the owner has gone back."""
    rejected = {(each.image, each.digest) for each in history.rejections}
    return {image: digest for image, digest in moved.items() if (image, digest) not in rejected}


def next_batch(history: History, moved: Mapping[str, str]) -> dict[str, str]:
    """Choose the images of the next attempt.

    Images move together, because a server and its worker may need the same version. But one that keeps failing must not hold
    up the others. So those that have failed together are next tried one by one, and those that have failed alone come last.
    """
    digests = untried(history, moved)
    latest = {each.image: each for each in history.rejections if each.is_latest and each.image in digests}
    clean = [image for image in digests if image not in latest]
    suspects = [image for image, each in latest.items() if each.is_shared]
    return {image: digests[image] for image in clean or suspects[:1] or digests}


def is_final(result: Result) -> bool:
    """Whether a result's digests are never tried again."""
    is_undecided = result.ending is Ending.REJECTED and len(result.digests) > 1
    return result.ending is Ending.HELD or (result.is_blamed and not is_undecided)


def concluded(history: History, result: Result) -> History:
    """End the attempt, if there is one, and record a result unless the owner knows it already."""
    rejections, is_fault = list(history.rejections), result.ending.is_failure and not result.is_blamed
    # A fault that returns may come from one of the images, such as one that takes all memory.
    is_suspect = result.ending in (Ending.NOT_REHEARSED, Ending.UNDONE) and _repeats(result, history.last)
    is_rejected = result.is_blamed or is_suspect or result.ending is Ending.HELD
    if is_rejected or result.ending is Ending.UPDATED:
        rejections = [replace(each, is_latest=False) if each.image in result.digests else each for each in rejections]
    if result.ending is Ending.UPDATED:
        rejections = [each for each in rejections if result.digests.get(each.image) != each.digest]
    if is_rejected:
        rejections += [
            Rejection(
                image=image, digest=digest if is_final(result) else "", is_shared=len(result.digests) > 1, ending=result.ending
            )
            for image, digest in result.digests.items()
        ]
    kept = sorted((each for each in rejections if each.digest or each.is_latest), key=lambda each: each.is_latest)
    last = history.last if history.last is not None and _is_known(result, history.last) else result
    retry_ms = result.at_ms + RETRY_PAUSE_MS if is_fault else 0
    return replace(history, attempt=None, last=last, rejections=tuple(kept[-REJECTION_COUNT_MAX:]), retry_ms=retry_ms)


def _repeats(result: Result, last: Result | None) -> bool:
    return last is not None and last.ending is result.ending and result.digests.items() <= last.digests.items()


def _is_known(result: Result, last: Result) -> bool:
    """These results return with every check until something changes."""
    if result.ending not in (Ending.AVAILABLE, Ending.SKIPPED, Ending.NOT_REHEARSED):
        return False
    is_same_release = result.release == last.release
    if last.ending in (Ending.BROKEN, Ending.HALTED):
        return is_same_release
    return _repeats(result, last) and (is_same_release or result.ending is Ending.AVAILABLE)
