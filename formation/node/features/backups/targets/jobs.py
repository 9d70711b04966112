"""What the routes that manage and read backup targets share."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TypeVar, cast

import trio

from formation.api.backups import (
    BackupProgress,
)
from formation.backup.target.entries import TARGETS_VERB
from formation.core.units import KIB
from formation.node.features.backups.access import check_permit
from formation.node.features.backups.peer_jobs import with_heartbeat
from formation.node.http.route import Job, RouteRequest, SendLine
from formation.node.queries.local import LocalNode

Line = TypeVar("Line", bound=BackupProgress)

# Well below a client's limit for one line.
PIECE_SIZE_BYTES = 512 * KIB


def permitted_account(local: LocalNode, request: RouteRequest) -> str:
    """Return the account whose `backup.targets` permit for this node a request has, or raise `DeniedError`."""
    return check_permit(local, request.permit, verb=TARGETS_VERB, object_id=local.node_id, caller=request.account_id).account_id


def target_job(
    work: Callable[[SendLine[Line]], Awaitable[Line]], status: Callable[[], BackupProgress] = BackupProgress
) -> Job[Line]:
    """Return a job that reports its `status` until `work` returns the last line."""

    async def run(send: SendLine[Line]) -> None:
        lock = trio.Lock()

        async def send_in_turn(line: BackupProgress) -> None:
            async with lock:
                await send(cast("Line", line))

        await send(await with_heartbeat(partial(work, send_in_turn), lambda: send_in_turn({"activity": "waiting", **status()})))

    return Job(run)


def pieces(data: bytes) -> Iterator[str]:
    """Yield data in base64, in pieces that each fit into a line."""
    for start in range(0, len(data), PIECE_SIZE_BYTES):
        yield b64encode(data[start : start + PIECE_SIZE_BYTES]).decode()
