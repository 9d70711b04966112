"""Keeps a session for each reader that is placed on this node."""

from __future__ import annotations

from collections.abc import Iterator

import trio

from formation.core.event import Topic
from formation.core.spec import VmRecord
from formation.net.service import NetService
from formation.node.features.docker_api.sharing import Sharing
from formation.node.features.docker_api.sources import Sources
from formation.node.features.docker_api.visibility import is_reader
from formation.node.owner.problem import Problem, Source
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.state.service import ChangeFilter, Level
from formation.supervision import supervise
from formation.vmm.service import VmmService

# The changes within this time share one pass over the VMs.
PASS_PAUSE_S = 0.5
_WANTED = ChangeFilter(topics=frozenset({Topic.VM, Topic.CLAIM}), levels=frozenset({Level.CERTIFIED, Level.FINAL}))


class Readers:
    """It does nothing while no VM changes."""

    def __init__(self, local: LocalNode, net: NetService, vmm: VmmService, pack: PackService, owners: OwnerSettings) -> None:
        sharing = Sharing(local=local, secrets=vmm.secrets, guests=vmm.guests, pack=pack, owners=owners, access=net.access)
        self._local, self._sources = local, Sources(local=local, net=net, vmm=vmm, sharing=sharing)
        self._sessions: dict[str, tuple[trio.CancelScope, Source]] = {}
        self._is_due = trio.Event()

    def serve(self) -> None:
        """Register the protocols for the readers of other nodes."""
        self._sources.sharing.serve()

    async def run(self) -> None:
        """Run until cancelled."""
        self._sessions = {}
        position = self._local.state.status().position
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reconcile, nursery)
            async for _ in self._local.state.changes(since=position, wanted=_WANTED):
                self._is_due.set()

    def problems(self) -> Iterator[Problem]:
        """Yield the problems of all readers."""
        for _, problems in self._sessions.values():
            yield from problems()

    async def _reconcile(self, nursery: trio.Nursery) -> None:
        while True:
            self._is_due = trio.Event()
            readers = {record.vm_id: record for record in self._local.placed_vms() if is_reader(record)}
            for vm_id in self._sessions.keys() - readers.keys():
                self._sessions.pop(vm_id)[0].cancel()
            for vm_id in sorted(readers.keys() - self._sessions.keys()):
                self._start(readers[vm_id], nursery)
            await self._is_due.wait()
            await trio.sleep(PASS_PAUSE_S)

    def _start(self, reader: VmRecord, nursery: trio.Nursery) -> None:
        from formation.node.features.docker_api.session import ReaderSession

        session, scope = ReaderSession(self._sources, reader), trio.CancelScope()

        async def run() -> None:
            with scope:
                await supervise("Docker API", session.run)

        self._sessions[reader.vm_id] = scope, session.problems
        nursery.start_soon(run)
