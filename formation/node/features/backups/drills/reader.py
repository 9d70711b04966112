"""Lets the threads that restore a tree get its objects from a coroutine."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Collection

import trio

from formation.backup.lazy_disk import ReadObjects
from formation.backup.objects import LEAF_LEVEL, decode_header
from formation.backup.target.pack_reader import incomplete
from formation.core.errors import FormationError, UnavailableError
from formation.p2p.router.handlers import run_while

Read = Callable[[Collection[bytes]], Awaitable[dict[bytes, bytes]]]
"""Returns those of the objects that the target has intact."""


class TreeReader(threading.local):
    """Implements `tree.ObjectSource`. A thread that reads a leaf page gets that page's blocks in one request."""

    def __init__(self, read: ReadObjects) -> None:
        self._read = read
        self._blocks: dict[bytes, bytes] = {}

    def get(self, object_id: bytes) -> bytes:
        """Return a verified object, or raise `NotFoundError`."""
        if object_id in self._blocks:
            return self._blocks[object_id]
        if (data := self._read([object_id]).get(object_id)) is None:
            raise incomplete()
        if (header := decode_header(data)).position.level == LEAF_LEVEL:
            self._blocks.clear()
            self._blocks.update(self._read(sorted(set(header.children.values()))))
        return data

    def get_unverified(self, object_id: bytes) -> bytes:
        """Return a block of the last leaf page, or nothing."""
        return self._blocks.get(object_id, b"")


async def with_reader(read: Read, work: Callable[[TreeReader], None]) -> None:
    """Call a blocking function that reads objects in any thread. An error of `read` becomes an `UnavailableError`."""
    token, lock, scopes = trio.lowlevel.current_trio_token(), trio.Lock(), set[trio.CancelScope]()
    is_over = False

    async def read_in_turn(ids: Collection[bytes]) -> dict[bytes, bytes]:
        scopes.add(scope := trio.CancelScope())
        try:
            with scope:
                async with lock:
                    if not is_over:
                        return await read(ids)
        except FormationError as exc:
            end()
            raise UnavailableError(exc.message, hint=exc.hint) from exc
        finally:
            scopes.remove(scope)
        raise UnavailableError("the transfer was interrupted", hint="try again")

    def end() -> None:
        nonlocal is_over
        is_over = True
        for scope in scopes:
            scope.cancel()

    async def end_if_cancelled() -> None:
        try:
            await trio.sleep_forever()
        finally:
            end()

    reader = TreeReader(lambda ids: trio.from_thread.run(read_in_turn, ids, trio_token=token))
    await run_while(lambda: trio.to_thread.run_sync(work, reader), end_if_cancelled)
