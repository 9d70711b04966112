"""A point that a test can take away from a live restore, in whole or in part."""

from contextlib import asynccontextmanager

import trio

from formation.backup.store import ObjectStore
from formation.core.errors import UnavailableError
from formation.vmm.disks.live_restore.service import LiveRestores, Source
from tests.unit.backup.points import KEYRING, write


class Backup:
    def __init__(self, folder, *disks):
        self.store = ObjectStore(folder / "objects")
        self.root = write(self.store, *disks).root
        self.source = Source("test", b"parameters")
        self.is_away, self.lost, self.delay_s = False, set(), 0.0

    async def read(self, ids):
        await trio.sleep(self.delay_s * len(ids))
        if self.is_away:
            raise UnavailableError("the disk is not there", hint="mount it")
        return {one: self.store.get(one) for one in ids if one not in self.lost}

    async def begin(self, live, path, name):
        path.parent.mkdir(parents=True, exist_ok=True)
        await live.begin(path, self.source, self.read, keyring=KEYRING, root=self.root, name=name)

    @asynccontextmanager
    async def node(self, data_dir, **options):
        """One life of a node. It ends without a commit, like a kill."""

        @asynccontextmanager
        async def open_source(parameters):
            assert parameters == self.source.parameters
            yield self.read

        live = LiveRestores(data_dir, **options)
        live.add_source(self.source.kind, open_source)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(live.run)
            await trio.lowlevel.checkpoint()
            yield live
            nursery.cancel_scope.cancel()
