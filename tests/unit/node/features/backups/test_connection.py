"""The use of a target, when it is interrupted."""

import gc
from contextlib import closing
from pathlib import Path

import pytest
import trio

from formation.backup.target.location import Access
from formation.backup.target.pack_index import PackIndex
from formation.backup.target.storage import read_marker
from formation.node.features.backups.targets.connection import Connection, index_path


@pytest.fixture
def without_garbage_collection():
    gc.disable()
    yield
    gc.enable()


async def test_an_index_is_free_again_after_a_cancellation_while_it_opens(tmp_path, without_garbage_collection):
    """A change of the target cancels its backup. The next one must not find the index locked."""
    scope = trio.CancelScope()

    class CancellingCache(type(Path())):
        def __fspath__(self):
            if self.suffix == ".db":
                trio.from_thread.run_sync(scope.cancel)
            return super().__fspath__()

    with closing(Connection(Access(location=str(tmp_path / "usb")))) as connection:
        connection.storage.prepare(may_create=True)
        read_marker(connection.storage, may_create=True)
        with scope:
            async with connection.packs("wiki", "writer", CancellingCache(tmp_path)):
                await trio.sleep_forever()

    with closing(PackIndex(index_path(tmp_path, "wiki", "writer"))) as index:
        assert index.packs() == {}
