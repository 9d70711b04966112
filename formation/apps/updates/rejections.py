"""The versions of an app's images that have failed an update, or from which the owner has gone back.

They come from the update workflow's journal. The cluster forgets that a day after updates are turned off, so turning them off
copies the newest ones into a value of the account.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.client.images.lookup import read_value
from formation.client.images.session import ImageSession
from formation.client.intents import network_id_of, put_value
from formation.core.app import AppRelease
from formation.core.model.workload.workflow import update_name
from formation.core.workflows.update_history import Ending, History, read_history

# Only a tag's newest version can still be pulled, and few apps have more tags. With their causes, these take about 8 KiB.
KEPT_COUNT_MAX = 16
_REASONS: dict[Ending | None, str] = {
    Ending.REJECTED: "was rejected by an update",
    Ending.UNDONE: "failed in the live app, and was undone",
    Ending.FAILED_LATER: "failed in the live app",
    Ending.HELD: "you have gone back from",
}


class RejectedVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One version of an image."""

    image: str
    """The reference as the Compose file wrote it."""
    digest: str
    """That of the registry's manifest."""
    reason: str
    """Completes "a version that"."""


def read_rejections(session: AppSession, releases: Sequence[AppRelease]) -> dict[str, RejectedVersion]:
    """Return an app's rejected versions by their digests, the newest last."""
    versions: list[RejectedVersion] = []
    with suppress(msgspec.MsgspecError):
        versions += msgspec.json.decode(_read_kept(session), type=list[RejectedVersion])
    if (workflow := get_workflow(session.api, session.owner, update_name(session.name))) is not None:
        versions += _versions_in(read_history(workflow), releases)
    return {each.digest: each for each in versions}


def keep_rejections(session: AppSession) -> None:
    """Make the rejected versions outlast the update workflow."""
    newest = list(read_rejections(session, session.observe().releases).values())[-KEPT_COUNT_MAX:]
    _write_kept(session, msgspec.json.encode(newest) if newest else b"")


def forget_rejections(session: AppSession) -> None:
    """Remove what `keep_rejections` has stored."""
    _write_kept(session, b"")


def _versions_in(history: History, releases: Sequence[AppRelease]) -> Iterator[RejectedVersion]:
    for each in history.rejections:
        if each.digest:
            yield RejectedVersion(image=each.image, digest=each.digest, reason=_reason(each.ending))
    # The journal learns of a rollback only when the next update is due.
    last = history.last
    if last and last.ending is Ending.UPDATED and any(0 < each.rollback_of < last.release <= each.number for each in releases):
        for image, digest in last.digests.items():
            yield RejectedVersion(image=image, digest=digest, reason=_reason(Ending.HELD))
    # Only the newest results have their cause. They also cover images that have failed together, and await their own trials.
    for result in (history.last, history.attempt.result if history.attempt else None):
        if result is not None and result.is_blamed:
            for image, digest in result.digests.items():
                yield RejectedVersion(image=image, digest=digest, reason=_reason(result.ending, result.cause))


def _reason(ending: Ending | None, cause: str = "") -> str:
    reason = _REASONS.get(ending, "updates have given up on")
    return f"{reason}: {cause}" if cause else reason


def _read_kept(session: AppSession) -> bytes:
    return read_value(ImageSession(session.api, lambda: session.signer), _key_of(session))


def _write_kept(session: AppSession, value: bytes) -> None:
    if value != _read_kept(session):
        put_value(session.api, session.signer, network_id_of(session.api), _key_of(session), value or None)


def _key_of(session: AppSession) -> str:
    return f"app-rejections/{session.name}"
