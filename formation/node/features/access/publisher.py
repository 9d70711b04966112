"""Lets placement see a change of permissions on all of an owner's nodes, before `up` goes on to create VMs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

import trio

from formation.core.errors import FormationError
from formation.core.model.workload.host.access import is_local
from formation.core.spec.access import is_advertised
from formation.net.access import AllowedAccess
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.releases import Capability

# With a quorum, a node's record changes within milliseconds. A slower node only misses the app's first placement.
WAIT_S_MAX = 3.0
POLL_S = 0.05


@dataclass(eq=False, repr=False)
class AccessPublisher:
    """`advertise` publishes this node's labels."""

    local: LocalNode
    owners: OwnerSettings
    access: AllowedAccess
    advertise: Callable[[], Awaitable[None]]

    async def run(self) -> None:
        """Publish each change at once, also one that another node has sent, until cancelled."""
        changed = self.access.changed
        while True:
            await changed.wait()
            changed = self.access.changed
            await self._advertise()

    async def publish(self) -> None:
        """Publish a change that was made here, and give the other nodes the time to do the same."""
        await self._advertise()
        with trio.move_on_after(WAIT_S_MAX):
            while not all(self._is_known(*key) for key in self.access.by_app):  # noqa: ASYNC110 - a short, rare wait
                await trio.sleep(POLL_S)

    async def _advertise(self) -> None:
        # The permissions are in force without a quorum, and the advertiser tries again by itself.
        with suppress(FormationError):
            await self.advertise()

    def _is_known(self, owner: str, app: str) -> bool:
        local = self.local
        is_shared = owner in self.access.owners and not all(map(is_local, self.access.by_app[owner, app]))
        others = filter(local.is_live_member, self.owners.nodes(owner) if is_shared else [])
        nodes = filter(None, map(local.state.view.node, {local.node_id, *others}))
        return all(is_advertised(node.labels, owner, app) for node in nodes if Capability.APP_ACCESS.is_in(node.version))
