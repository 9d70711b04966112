"""Serves one reader for as long as it is placed on this node, whenever its container runs."""

from __future__ import annotations

from collections.abc import Iterator

import structlog
import trio

from formation.core.errors import DeniedError, FormationError
from formation.core.model.workload.host.access import DOCKER_API
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.node.features.docker_api.api import DockerApi
from formation.node.features.docker_api.connection import Connection
from formation.node.features.docker_api.inventory import Inventory
from formation.node.features.docker_api.query import Query
from formation.node.features.docker_api.relay import PROGRAM, Channel, Relay
from formation.node.features.docker_api.sources import Sources
from formation.node.features.docker_api.visibility import is_copy
from formation.node.owner.problem import Problem
from formation.supervision import first_error
from formation.vmm.containers.handle import Container
from formation.vmm.guest.containers import ProgramPort

log = structlog.get_logger(__name__)

# A client waits for up to this long after its container has started or woken.
POLL_S = 0.25
# The pause after a relay that has ended while its container stays connected, which only a faulty guest causes.
RESTART_PAUSE_S = 2.0
# A reader gets 200 requests a second. After each event, Traefik makes one for each container.
REQUEST_PAUSE_S = 0.005
# Of these, which can take tens of milliseconds, it gets 10.
COSTLY_REQUEST_PAUSE_S = 0.1
_COSTLY_PATHS = ("/containers/json", "/networks", "/events", "/logs")


class ReaderSession:
    """A change of the permission closes all connections, so that streams end, and clients read everything again."""

    def __init__(self, sources: Sources, reader: VmRecord) -> None:
        self._sources, self._access, self._reader = sources, sources.net.access, reader
        self._inventory: Inventory | None = None
        self._turn, self._next_turn_s = trio.Lock(), trio.current_time()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            is_allowed = self._is_allowed()
            self._inventory = Inventory(self._sources, self._reader) if is_allowed else None
            async with trio.open_nursery() as nursery:
                if self._inventory is not None:
                    nursery.start_soon(self._inventory.run)
                nursery.start_soon(self._keep_relay, self._inventory and DockerApi(self._sources, self._inventory))
                while self._is_allowed() == is_allowed:
                    await self._access.changed.wait()
                nursery.cancel_scope.cancel()

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each service that the reader could reach, but does not see."""
        for record, cause in self._inventory.left_out() if self._inventory else ():
            yield Problem(
                kind="docker_api",
                subject=f"{self._reader.vm_id}/{record.vm_id}",
                text=f"the Docker API of {own_name(self._reader.spec.name)} does not show "
                f"{own_name(record.spec.name)}: {cause.message}",
                hint=cause.hint,
                account=record.owner,
                app=record.spec.app_name,
                is_expected=True,
            )

    def _is_allowed(self) -> bool:
        """A copy gets an engine without containers, so that its service starts, and its update can be rehearsed."""
        return is_copy(self._reader) or self._access.allows(self._reader, DOCKER_API)

    async def _keep_relay(self, api: DockerApi | None) -> None:
        async def handle(http: Connection) -> None:
            query = Query(http.target)
            await self._wait_turn(query)
            if api is None:
                hint = f"to allow it, run: {self._access.command(self._reader, DOCKER_API)}"
                raise DeniedError("the node's operator has not allowed this app to read the Docker API", hint=hint)
            await api.handle(http, query)

        async def serve(channel: Channel) -> None:
            await Connection(channel).serve(handle)

        while True:
            container = await self._wait_connected()
            try:
                async with container.agent.start(PROGRAM) as program:
                    await Relay(ProgramPort(program), serve).run()
            except* FormationError as group:
                log.debug("docker_api.relay_ended", vm_id=container.vm_id, error=first_error(group).message)
            await trio.sleep(RESTART_PAUSE_S if container.is_connected else POLL_S)

    async def _wait_turn(self, query: Query) -> None:
        async with self._turn:
            await trio.sleep_until(self._next_turn_s)
            pause_s = COSTLY_REQUEST_PAUSE_S if query.path.endswith(_COSTLY_PATHS) else REQUEST_PAUSE_S
            self._next_turn_s = trio.current_time() + pause_s

    async def _wait_connected(self) -> Container:
        while True:
            container = self._sources.vmm.guests.find(self._reader.vm_id)
            if isinstance(container, Container) and container.is_connected:
                return container
            await trio.sleep(POLL_S)
