"""The upkeep that only a bucket needs: its locks expire, and it keeps the parts of interrupted uploads.

A backup uses the files of earlier ones, whose locks began when they were written. The caller has the target's turn, so none of
this writer's uploads is in progress.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from formation.backup.folders.files import FOLDER
from formation.backup.target.bucket import Bucket, Lock
from formation.backup.target.ledger import RECORDS_FOLDER
from formation.backup.target.rclone import S3_REQUEST_COUNT_MAX
from formation.backup.target.storage import MARKER_FOLDER
from formation.backup.target.verification import DAY_MS
from formation.core.errors import FormationError, NotFoundError, UnavailableError
from formation.node.features.backups.targets.entry import Entry
from formation.node.features.backups.targets.settings import StoredTarget
from formation.supervision import first_error

T = TypeVar("T")

# An eighth of the shortest lock.
EVERY_MS = DAY_MS // 8
# Locks are extended when less than this share of their period is left. Each file takes a request, which may be billed.
LOCK_SHARE_MIN = 0.75
# The files of 150 TiB.
PAGE_COUNT_MAX = 10_000
ATTEMPT_COUNT = 3
RETRY_PAUSE_S = 1.0


def is_bucket_due(target: StoredTarget, now_ms: int) -> bool:
    """Whether a target is a bucket that needs `tend_bucket`."""
    return target.access.location.startswith("s3:") and abs(now_ms - target.tended_ms) >= EVERY_MS


async def tend_bucket(entry: Entry, now_ms: int) -> None:
    """Extend the locks of this writer's files, and delete its unfinished uploads. The target notes what has failed."""
    bucket, writer = await _call(partial(Bucket, entry.target.access)), entry.target.key.writer
    lock_error = parts_error = ""
    try:
        await _keep_locked(entry, bucket, now_ms)
    except* FormationError as group:
        lock_error = first_error(group).message
    try:
        await _abort_uploads(bucket, writer)
    except FormationError as exc:
        parts_error = exc.message
    entry.update(lock_error=lock_error, parts_error=parts_error)


async def _keep_locked(entry: Entry, bucket: Bucket, now_ms: int) -> None:
    target = entry.target
    try:
        lock = await _call(bucket.lock)
    except FormationError:
        # Many keys and servers refuse the question. That is a failure only for a bucket that is known to have locks.
        if target.locked_until_ms:
            raise
        return
    if lock is None:
        entry.update(locked_until_ms=0)
    elif target.locked_until_ms - now_ms < LOCK_SHARE_MIN * lock.days * DAY_MS:
        entry.status = {"activity": f"extending the locks at {target.name}", "done_bytes": 0, "total_bytes": 0}
        await _extend_locks(bucket, lock, target.key.writer)
        entry.update(locked_until_ms=now_ms + lock.days * DAY_MS)


async def _extend_locks(bucket: Bucket, lock: Lock, writer: str) -> None:
    async def extend(paths: Iterator[str]) -> None:
        for path in paths:
            await _call(partial(bucket.extend_lock, path, lock))

    for folder in (MARKER_FOLDER, RECORDS_FOLDER, "packs", FOLDER):
        token = ""
        for _ in range(PAGE_COUNT_MAX):
            paths, token = await _call(partial(bucket.paths, f"{folder}/", token))
            own = iter([path for path in paths if folder == MARKER_FOLDER or _is_own(path, writer)])
            async with trio.open_nursery() as nursery:
                for _ in range(S3_REQUEST_COUNT_MAX):
                    nursery.start_soon(extend, own)
            if not token:
                break
        else:
            raise UnavailableError("the bucket's listing does not end")


async def _abort_uploads(bucket: Bucket, writer: str) -> None:
    """Only a library's file or a record can be large enough for an upload in parts."""
    for folder in (FOLDER, RECORDS_FOLDER):
        uploads = []
        # Without the permission or the feature, nothing tells whether there are any.
        with suppress(FormationError):
            uploads = await _call(partial(bucket.uploads, f"{folder}/"))
        for path, upload_id in uploads:
            if _is_own(path, writer):
                with suppress(NotFoundError):
                    await _call(partial(bucket.abort, path, upload_id))


def _is_own(path: str, writer: str) -> bool:
    return writer in path.split("/")[1].split(".")


async def _call(request: Callable[[], T]) -> T:
    """Make a request, and repeat it if the server is busy."""

    async def attempt() -> T:
        return await trio.to_thread.run_sync(request, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs

    for _ in range(ATTEMPT_COUNT - 1):
        with suppress(UnavailableError):
            return await attempt()
        await trio.sleep(RETRY_PAUSE_S)
    return await attempt()
