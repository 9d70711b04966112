"""Keeps this node's trial period, and ends it on the owner's nodes. `core.model.trial_period` has the design.

In `/formation/finish-trial/1`, request and response are empty. A node serves it only to the other nodes of its owners, with
which it also shares their settings. The response follows once the end is stored and certified.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from datetime import date, timedelta
from functools import partial

import msgspec
import structlog
import trio

from formation import __version__
from formation.api.node import FINISH_TRIAL_PERIOD, FinishedTrialPeriod
from formation.core.errors import DeniedError, FormationError, HostError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.core.ids import NodeId
from formation.core.model.trial_period import (
    FILE_NAME,
    TrialRecord,
    advertised_version,
    record_at_start,
    release_text,
    trial_period_of,
)
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.releases import release_of
from formation.state.change_feed import Level
from formation.state.machine.cluster.features import NEWEST_LEVEL

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/finish-trial/1"
DAY_S = 86_400
POLL_S = 60.0
# A restart prolongs the period by at most this time. Storing it more often would wear a memory card.
SAVE_EVERY_S = 600
# A synchronous write, and the wait for a quorum.
FINISH_TIMEOUT_S = 15.0
# An error with its hint.
RESPONSE_SIZE_MAX_BYTES = 4 * 1024
_EPOCH = date(1970, 1, 1)
# The advertised year has four digits, whatever the clock and the setting are.
_DAY_MAX = (date.max - _EPOCH).days


class FinishRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Has no options. One that a later client sends must not be ignored, because the end cannot be undone."""


class TrialKeeper:
    """Decides which version this node advertises, and stores how far back the node can go."""

    def __init__(self, local: LocalNode) -> None:
        self._local, self._path = local, local.settings.data_dir / FILE_NAME
        self._lock = trio.Lock()
        self._stored: TrialRecord | None = None
        # Without the file, the period starts again.
        with suppress(UnreadableFileError):
            self._stored = read_file(self._path, TrialRecord, fix="")
        self._record: TrialRecord | None = None
        self._began_s = 0.0
        """When the period would have begun if the node had never stopped."""
        self._without_trial = TrialRecord(
            network_id=local.manifest.network_id.hex(), version=release_text(__version__), oldest=NEWEST_LEVEL
        )

    def version(self) -> str:
        """Return the version to advertise. Only a member may call this."""
        record = self._decided()
        if record.served_s is None:
            return __version__
        ends_s = self._local.now_ms() // 1000 + int(self._left_s())
        return advertised_version(record, _EPOCH + timedelta(days=min(max(ends_s // DAY_S, 0), _DAY_MAX)))

    async def run(self) -> None:
        """Count the time, and end the period when it is over, until cancelled."""
        while True:
            try:
                async with self._lock:
                    await self._store(self._next_record())
            except HostError as exc:
                log.warning("upgrade.trial_period_not_stored", reason=exc.message)
            await trio.sleep(POLL_S)

    async def end(self) -> None:
        """End the period, if there is one. Raises `HostError`."""
        async with self._lock:
            if self._local.state.status().may_write:
                self._decided()
                await self._store(self._without_trial)

    def _decided(self) -> TrialRecord:
        if self._record is None:
            known = self._local.state.view.node(self._local.node_id, Level.OBSERVED)
            record = record_at_start(self._without_trial, stored=self._stored, advertised=known.version if known else None)
            is_wanted = self._local.settings.trial_days > 0 and not self._local.state.view.has_level(NEWEST_LEVEL)
            is_new = record is not self._stored
            self._record = self._without_trial if is_new and not is_wanted else record
            self._began_s = trio.current_time() - (record.served_s or 0)
        return self._record

    def _left_s(self) -> float:
        return self._local.settings.trial_days * DAY_S - (trio.current_time() - self._began_s)

    def _next_record(self) -> TrialRecord:
        level = self._local.state.view.proven_level()
        if self._record is None and not self._local.state.status().may_write:
            # A follower holds no level, and a member that has lost its store must not forget its period.
            record = self._stored or replace(self._without_trial, oldest=level)
        elif (record := self._decided()).served_s is not None:
            if self._left_s() <= 0 or release_of(level) >= release_of(NEWEST_LEVEL):
                return self._without_trial
            record = replace(record, served_s=int(trio.current_time() - self._began_s) // SAVE_EVERY_S * SAVE_EVERY_S)
        return replace(record, oldest=max(record.oldest, level, key=release_of))

    async def _store(self, record: TrialRecord) -> None:
        if record != self._stored:
            with disk_errors(self._path), trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(partial(replace_durably, self._path, encode_file(record), mode=0o600))
        self._stored = record
        if self._record is not None:
            if self._record.served_s is not None and record.served_s is None:
                log.info("upgrade.trial_period_ended", version=record.version)
            self._record = record


class TrialApi:
    """Ends the trial period at the request of an admin, or of another node of an owner."""

    def __init__(
        self, local: LocalNode, keeper: TrialKeeper, owners: OwnerSettings, publish: Callable[[], Awaitable[None]]
    ) -> None:
        self._local, self._keeper, self._owners, self._publish = local, keeper, owners, publish
        local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=1)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(FINISH_TRIAL_PERIOD, self.finish_trial_period, body=FinishRequest),)

    async def finish_trial_period(self, request: RouteRequest) -> FinishedTrialPeriod:
        """End the trial period of an upgrade on this node and on the other nodes of its owners. That cannot be undone.

        Raises:
          DeniedError: the caller is not an admin.
        """
        check_admin(request, "end its trial period")
        parse_body(request.body, FinishRequest)
        local, own = self._local, self._own_nodes() | {self._local.node_id}
        result = FinishedTrialPeriod(ended=[], failed={})

        async def finish(node_id: NodeId) -> None:
            try:
                with trio.fail_after(FINISH_TIMEOUT_S):
                    await self._finish_on(node_id)
            except FormationError as exc:
                result["failed"][node_id] = exc.message
            except trio.TooSlowError:
                result["failed"][node_id] = "it did not respond"
            else:
                result["ended"].append(node_id)

        async with trio.open_nursery() as nursery:
            for node in local.state.view.nodes(Level.OBSERVED):
                version = self._keeper.version() if node.node_id == local.node_id else node.version
                if node.node_id in own and trial_period_of(version):
                    nursery.start_soon(finish, NodeId(node.node_id))
        return result

    def _own_nodes(self) -> set[NodeId]:
        return {node_id for account in self._owners.accounts() for node_id in self._owners.nodes(account)}

    async def _finish_on(self, node_id: NodeId) -> None:
        if node_id == self._local.node_id:
            await self._keeper.end()
            await self._publish()
        else:
            await self._local.p2p.request(node_id, PROTOCOL, b"", response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)

    async def _serve(self, caller: NodeId, _request: bytes) -> bytes:
        if caller not in self._own_nodes():
            raise DeniedError("it has another owner", hint="run formation upgrade --finish on that machine")
        await self._finish_on(self._local.node_id)
        return b""
