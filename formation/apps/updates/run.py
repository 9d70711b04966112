"""The handler of the standing workflow `update/APP`. See docs/internals/updates.md."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from formation.api.disks import LIST_DISKS
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import ClaimedTurn, Postponed
from formation.apps.planning.observed import Observed
from formation.apps.updates.context import UpdateContext, is_owner_busy
from formation.apps.updates.kernel import update_kernel
from formation.apps.updates.machine import TEXT_LENGTH_MAX, next_batch, untried
from formation.apps.updates.preparation import BUSY_PAUSE_MS
from formation.apps.updates.readiness import stopped_services, was_taken_back
from formation.apps.updates.request import UpdateRequest
from formation.apps.updates.stages import Updater
from formation.apps.updates.tags import MovedTag, TagWatch
from formation.client.intents import now_ms
from formation.core.errors import ConflictError, FormationError
from formation.core.workflows.update_history import Ending, History, Result


def run_update(turn: ClaimedTurn) -> Postponed:
    """Finish the attempt of an earlier turn, or else make one if any image is due."""
    session, watch = turn.session, TagWatch(turn, turn.request(UpdateRequest).policy)
    context = UpdateContext(turn, watch)
    updater = Updater(context)
    earlier = context.history.attempt
    if earlier is not None and (wait := updater.proceed()):
        return wait
    # Without an attempt, a closed gate is that of a kernel update.
    if not turn.workflow.is_changing and (earlier is None or earlier.workflow_id != turn.workflow.workflow_id):
        if is_owner_busy(session):
            return Postponed(now_ms() + BUSY_PAUSE_MS)
        _look_for_update(context, session.observe())
        if context.history.attempt is not None and (wait := updater.proceed()):
            return wait
    update_kernel(turn, watch)
    context.save(_without_expired_disks(session, context.history))
    return Postponed(watch.finish())


def _look_for_update(context: UpdateContext, observed: Observed) -> None:
    """Begin an attempt, or record why there is none."""
    updater, watch = Updater(context), context.watch
    if observed.applied is None:
        return
    if watch.asked:
        context.save(replace(context.history, retry_ms=0))
    # The owner's own request also covers the images that have failed.
    history = History() if watch.asked == "apply" else context.history
    moved, stopped = watch.check(observed.applied), stopped_services(observed)
    due = watch.due(moved) if now_ms() >= history.retry_ms else ()
    usable = [tag for tag in due if not stopped.issuperset(tag.services)]
    if batch := next_batch(history, _digests(usable)):
        _begin(updater, watch, observed, [tag for tag in usable if tag.image in batch])
    elif waiting := untried(history, _digests(due)):
        hint = f"start them first: formation compose -p {observed.name} start"
        cause = "it is not applied to stopped services"
        updater.conclude(Result(digests=waiting, ending=Ending.AVAILABLE, cause=cause, hint=hint))
    elif watch.policy.mode == "notify" and (waiting := untried(history, _digests(moved))):
        updater.conclude(Result(digests=waiting, ending=Ending.AVAILABLE))


def _begin(updater: Updater, watch: TagWatch, observed: Observed, tags: Sequence[MovedTag]) -> None:
    """Pull each image by itself, so that one that is unusable does not hold up the others."""
    assert observed.applied is not None
    pulled = []
    for tag in tags:
        try:
            services = watch.pull(observed.applied, [tag])
        except ConflictError as exc:
            cause, hint = exc.message[:TEXT_LENGTH_MAX], exc.hint[:TEXT_LENGTH_MAX]
            updater.conclude(Result(digests=_digests([tag]), ending=Ending.REJECTED, cause=cause, hint=hint, is_blamed=True))
            # Another result would replace this one before the owner has seen it.
            return
        if services is not None and watch.asked != "apply" and was_taken_back(services, observed):
            updater.conclude(Result(digests=_digests([tag]), ending=Ending.HELD))
        elif services is not None:
            pulled.append(tag)
    if pulled:
        updater.begin(pulled, after=observed.number)


def _digests(tags: Sequence[MovedTag]) -> dict[str, str]:
    return {tag.image: tag.digest for tag in tags}


def _without_expired_disks(session: AppSession, history: History) -> History:
    """Delete the data of undone updates once its time is over. What cannot be deleted now is tried in the next run."""
    if not (expired := {disk_id for disk_id, until_ms in history.retained.items() if until_ms <= now_ms()}):
        return history
    with suppress(FormationError):
        listed, in_use = session.api.fetch(LIST_DISKS), {row["disk_id"] for row in session.volumes()}
        for row in (each for each in listed["disks"] if each["id"] in expired - in_use):
            session.remove_disks(row)
        gone = expired & {row["id"] for row in listed["disks"]} if listed["unreachable"] else expired
        return replace(history, retained={key: until_ms for key, until_ms in history.retained.items() if key not in gone})
    return history
