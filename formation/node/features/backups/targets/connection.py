"""Runs the blocking work on a target in threads, so that cancellation ends it soon."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import ParamSpec, TypeVar

import trio

from formation.backup.store import storage_errors
from formation.backup.target.location import Access
from formation.backup.target.packs import Packs
from formation.backup.target.rclone import open_storage
from formation.backup.target.repository import packs_folder
from formation.backup.target.storage import read_marker
from formation.core.errors import UnavailableError
from formation.p2p.router.handlers import run_while

P = ParamSpec("P")
T = TypeVar("T")


def index_path(cache: Path, app: str, writer: str) -> Path:
    """Return the file of a repository's `PackIndex`."""
    return cache / f"{app}.{writer}.db"


class Connection:
    """The use of one target. The caller must close it."""

    def __init__(self, access: Access) -> None:
        self.storage = open_storage(access)
        self.is_closed = False

    def close(self) -> None:
        """Make the work in progress fail."""
        self.is_closed = True
        self.storage.close()

    async def run(self, work: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Call a blocking function."""
        is_done = False

        async def call() -> T:
            nonlocal is_done
            try:
                return await trio.to_thread.run_sync(partial(work, *arguments, **keywords))
            finally:
                is_done = True

        async def close_if_cancelled() -> None:
            try:
                await trio.sleep_forever()
            finally:
                if not is_done:
                    self.close()

        return await run_while(call, close_if_cancelled)

    @asynccontextmanager
    async def packs(self, app: str, writer: str, cache: Path) -> AsyncIterator[Packs]:
        """Open a repository's packs, with an index in the directory `cache`."""
        await self.run(read_marker, self.storage)
        with storage_errors("create", cache):
            cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder, path = packs_folder(app, writer), index_path(cache, app, writer)
        # When it is cancelled, `run` drops its result. This one holds the index's lock, and needs no request to the target.
        packs = await trio.to_thread.run_sync(Packs, self.storage, folder, path, self._check)
        try:
            await self.run(packs.refresh)
            yield packs
        except BaseException:
            self.close()
            raise
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(packs.close)

    def _check(self) -> None:
        if self.is_closed:
            raise UnavailableError("the transfer was interrupted", hint="try again")
