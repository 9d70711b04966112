"""Carries out the authorised requests to upgrade this machine."""

from __future__ import annotations

import secrets
from functools import partial

import structlog
import trio

from formation.api.upgrade import UpgradeReport
from formation.core.errors import ConflictError
from formation.node.features.upgrade.authority import Install, Read, authorise
from formation.node.features.upgrade.installed import read_installed
from formation.node.features.upgrade.runs import DIRECTORY_NAME, Runs
from formation.node.queries.local import LocalNode

log = structlog.get_logger(__name__)

CHALLENGE_SIZE_BYTES = 16


class Upgrades:
    """Receives a wheel, starts this machine's own upgrade command, and reports on it."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._runs = Runs(local.settings.data_dir / DIRECTORY_NAME)
        self._lock = trio.Lock()
        # It is never stored, so neither a restored disk nor a clock that is set back revives a used request.
        self._challenge = secrets.token_hex(CHALLENGE_SIZE_BYTES)

    async def report(self) -> UpgradeReport:
        """Return what this machine runs, and its latest command. Raises HostError."""
        async with self._lock:
            run = await trio.to_thread.run_sync(self._runs.latest)
        installed, state = await trio.to_thread.run_sync(read_installed), self._local.state.status()
        return UpgradeReport(
            challenge=self._challenge,
            current=installed.current,
            previous=installed.previous,
            switched_ms=installed.switched_ms,
            managed_by=installed.managed_by,
            is_switching=installed.is_switching or (run is not None and run["state"] == "running"),
            has_quorum=state.has_quorum,
            is_level=state.is_level,
            height=state.height,
            run=run,
            is_owned=False,
        )

    async def carry_out(self, permit: bytes, *, offset: int, data: bytes, is_last: bool) -> None:
        """Verify a request, and store its data or start its command. Raises FormationError."""
        async with self._lock:
            wanted = authorise(self._local, permit, challenge=self._challenge)
            if isinstance(wanted, Read):
                return
            if await trio.to_thread.run_sync(self._runs.is_running):
                raise ConflictError(f"{self._local.settings.name} is being upgraded", hint="wait until that has finished")
            if not isinstance(wanted, Install):
                await self._start("--undo")
                return
            await trio.to_thread.run_sync(partial(self._runs.receive, data, offset=offset))
            if is_last:
                wheel = await trio.to_thread.run_sync(self._runs.accept, wanted.digest)
                await self._start(str(wheel), digest=wanted.digest)

    async def _start(self, argument: str, *, digest: str = "") -> None:
        run_id, self._challenge = self._challenge, secrets.token_hex(CHALLENGE_SIZE_BYTES)
        log.info("upgrade.requested", argument=argument, digest=digest)
        await trio.to_thread.run_sync(self._runs.start, run_id, (*self._local.settings.upgrade_command, argument))
