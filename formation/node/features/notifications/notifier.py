"""Samples and logs the node's problems, and sends the owners' messages and heartbeats. Needs no quorum and no free space."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TypeVar

import msgspec
import structlog
import trio
from msgspec.structs import replace

from formation.core.codec import decode, encode, sha256
from formation.core.errors import ConflictError, DecodeError, NotFoundError, UsageError
from formation.core.ids import NodeId
from formation.node.features.notifications.notices import Notice, Reporter, compose
from formation.node.owner.entries import Kind
from formation.node.owner.links import dashboard_address
from formation.node.owner.problem import NEWS, QUIET_S_MIN, Problem, Problems
from formation.node.owner.sender import Call, send
from formation.node.owner.settings import OwnerSettings
from formation.supervision import supervise

log = structlog.get_logger(__name__)

SAMPLE_S = 5.0
# A node that starts must first learn what the others have reported. Its VMs' problems take longer to show again.
START_S, SETTLE_S = 20.0, 90.0
# One fault may cause several problems within seconds, which belong in one message.
GATHER_S = 15.0
# The pause after a message doubles with each failure, so the attempts last about a day.
PAUSE_S_MIN, PAUSE_S_MAX = 30.0, 1800.0
ATTEMPT_COUNT_MAX = 50
# Monitors expect a request every minute by default.
HEARTBEAT_S = 50.0
FAILURE_DELAY_S = 600.0
# Destinations are called one after another, because each process needs tens of MiB.
DESTINATION_COUNT_MAX = 8
URL_SIZE_MAX_BYTES = 4096
_URL = re.compile(r"([A-Za-z0-9]{1,20})://.+")
_URL_HINT = "examples: ntfys://ntfy.sh/TOPIC, mailtos://USER:PASSWORD@example.com, jsons://HOST/PATH for a webhook"
_DESTINATIONS, _NOTICES = Kind.DESTINATION, Kind.NOTICE

T = TypeVar("T")


class Destination(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A secret URL that gets messages, or heartbeats."""

    url: str
    is_heartbeat: bool = False


@dataclass(slots=True)
class _Delivery:
    due_s: float
    attempt_count: int = 0
    error: str | None = None
    """The error of this node's latest call; empty after a success, and None before the first."""


class Notifier:
    """Reports problems to the destinations of this node's owners."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        node_name: str,
        cluster_name: str,
        owners: OwnerSettings,
        problems: Problems,
        is_live: Callable[[NodeId], bool],
    ) -> None:
        self.send: Callable[[Call], Awaitable[str]] = send
        self._node_id, self._name, self._origin = node_id, node_name, f"Formation node {node_name}, cluster {cluster_name}"
        self._owners, self._problems, self._is_live = owners, problems, is_live
        self._deliveries: dict[tuple[str, str], _Delivery] = {}
        self._requests = trio.Lock()
        self._reached_s: dict[NodeId, float] = {}
        """When each of the owners' nodes was last reachable, if that was recently."""

    def destinations(self, account: str) -> dict[str, Destination]:
        """Return an owner's destinations by name."""
        return self._read(account, _DESTINATIONS, Destination)

    def last_error(self, account: str, name: str) -> str | None:
        """Return why this node's latest call failed; empty if it succeeded, and None if there was none."""
        return self._delivery(account, name).error

    async def add(self, account: str, destination: Destination) -> str:
        """Check and store a destination, and return its name. Idempotent. Raises UsageError, ConflictError or HostError."""
        url, is_heartbeat = destination.url, destination.is_heartbeat
        form = _URL.fullmatch(url)
        if form is None or not url.isprintable() or len(url.encode()) > URL_SIZE_MAX_BYTES:
            raise UsageError(
                f"cannot add the URL: it must be one line SCHEME://… of up to {URL_SIZE_MAX_BYTES} bytes", hint=_URL_HINT
            )
        # Nodes must choose the same name without agreeing on it. Two bytes are too few to confirm a guess of the URL.
        name = f"{'heartbeat' if is_heartbeat else form[1].lower()}-{sha256(url.encode())[:2].hex()}"
        async with self._requests:
            known = self.destinations(account)
            if known.get(name, destination) != destination:
                raise ConflictError(f"cannot add the URL: another one is named {name}", hint=f"formation notify remove {name}")
            if name not in known and len(known) >= DESTINATION_COUNT_MAX:
                raise UsageError(
                    f"cannot add the URL: the limit is {DESTINATION_COUNT_MAX}", hint="formation notify remove NAME"
                )
            if error := await self.send(Call(url=url, is_heartbeat=is_heartbeat, is_check=True)):
                raise UsageError(
                    f"cannot add the URL: {error}", hint="copy it from your monitor" if is_heartbeat else _URL_HINT
                )
            await self._owners.put(account, _DESTINATIONS, name, encode(destination))
        return name

    def find(self, account: str, wanted: str) -> str:
        """Return the name of the destination with this name or URL, or raise NotFoundError."""
        known = self.destinations(account)
        for name, destination in known.items():
            if wanted in (name, destination.url):
                return name
        hint = f"choose one of: {', '.join(known)}" if known else "formation notify add URL"
        raise NotFoundError("no notification destination has that name or URL", hint=hint)

    async def remove(self, account: str, name: str) -> None:
        """Remove a destination. Raises HostError."""
        await self._owners.put(account, _DESTINATIONS, name, None)

    async def test(self, account: str, name: str) -> None:
        """Call a destination now. `last_error` has the result."""
        async with self._requests:
            if await self._call(account, name, "Test from Formation", f"Notifications work.\n\n{self._origin}"):
                self._delivery(account, name).due_s = trio.current_time()

    def problems(self) -> Iterator[Problem]:
        """Report the destinations that fail, which the other destinations then hear of."""
        for (account, name), delivery in self._deliveries.items():
            if delivery.error and name in self.destinations(account):
                text, hint = (
                    f"cannot send to {name}: {delivery.error}",
                    f"check the service, then run formation notify test {name}",
                )
                yield Problem(kind="notify", subject=name, text=text, hint=hint, account=account, delay_s=FAILURE_DELAY_S)

    def reported_elsewhere(self) -> list[Problem]:
        """Return the problems that only another node of an owner can see."""
        problems = []
        for account in self._owners.accounts():
            for key, notice in self._read(account, _NOTICES, Notice).items():
                if not (notice.is_shared or notice.has_ended or notice.node_id == self._node_id):
                    problems.append(Problem(kind=key.partition("/")[0], text=notice.text, hint=notice.hint, account=account))
        return problems

    async def run(self) -> None:
        """Run until cancelled. A slow service delays neither the samples nor the heartbeats."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise, "problem detection", _repeat, self._sample, SAMPLE_S)
            nursery.start_soon(supervise, "heartbeats", _repeat, self._beat, HEARTBEAT_S)
            settled_s = trio.current_time() + SETTLE_S
            await trio.sleep(START_S)
            await supervise(
                "notifications", _repeat, lambda: self._report(is_settled=trio.current_time() >= settled_s), SAMPLE_S
            )

    async def _sample(self) -> None:
        beginning, ending = self._problems.sample(trio.current_time())
        for problem in (one for one in beginning if one.kind != NEWS):
            log.warning("problem.began", kind=problem.kind, text=problem.text, hint=problem.hint)
        for problem in (one for one in ending if one.kind != NEWS):
            log.info("problem.ended", kind=problem.kind, text=problem.text)
        self._deliveries = {key: one for key, one in self._deliveries.items() if key[1] in self.destinations(key[0])}

    async def _beat(self) -> None:
        for account in self._owners.accounts():
            for name, destination in self.destinations(account).items():
                if destination.is_heartbeat:
                    await self._call(account, name)

    async def _report(self, *, is_settled: bool) -> None:
        for account in self._owners.accounts():
            names = [name for name, one in self.destinations(account).items() if not one.is_heartbeat]
            reporter = self._reporter(account)
            before = notices = self._read(account, _NOTICES, Notice)
            if names:
                notices = reporter.opened(notices, self._problems.ongoing(account))
            if is_settled:
                notices = reporter.closed(notices, self._problems.recent(), names)
            await self._note(
                account, {key: notices.get(key) for key in before | notices if before.get(key) != notices.get(key)}
            )
            for name in names:
                await self._deliver(account, name)

    async def _deliver(self, account: str, name: str) -> None:
        reporter, delivery = self._reporter(account), self._delivery(account, name)
        notices = self._read(account, _NOTICES, Notice)
        unsent = {key: one for key, one in notices.items() if reporter.handles(one) and name not in one.delivered}
        if not unsent:
            delivery.due_s = max(delivery.due_s, trio.current_time() + SAMPLE_S + GATHER_S)
        if trio.current_time() < delivery.due_s:
            return
        news = [one for key, one in unsent.items() if key.startswith(f"{NEWS}/")]
        # A destination that accepts this message need not be told that it fails.
        others = [one for key, one in unsent.items() if key != f"notify/{name}@{self._node_id}" and one not in news]
        is_sent = not (others or news) or await self._call(
            account, name, *compose(others, origin=self._origin, news=news, links=self._links(account, reporter, unsent))
        )
        delivery.attempt_count += 1
        if is_sent or delivery.attempt_count >= ATTEMPT_COUNT_MAX:
            delivery.attempt_count = 0
            current, known = self._read(account, _NOTICES, Notice), self.destinations(account)
            done = {}
            for key, notice in unsent.items():
                if current.get(key) == notice:
                    delivered = tuple(each for each in known if each in (name, *notice.delivered))
                    done[key] = replace(notice, delivered=delivered)
            await self._note(account, done)
        delivery.due_s = trio.current_time() + min(PAUSE_S_MIN * 2**delivery.attempt_count, PAUSE_S_MAX)

    def _links(self, account: str, reporter: Reporter, notices: Mapping[str, Notice]) -> dict[Notice, str]:
        """Return the dashboard's page for each notice, if the owner has paired a device with a node that is up."""
        if not (address := dashboard_address(self._owners, account, [self._node_id, *reporter.reachable])):
            return {}
        apps = {reporter.key_of(one): one.app for one in self._problems.recent() if one.account == account}
        return {one: f"{address}/#/app/{apps[key]}" if apps.get(key) else f"{address}/" for key, one in notices.items()}

    async def _call(self, account: str, name: str, title: str = "", body: str = "", level: str = "info") -> bool:
        if (to := self.destinations(account).get(name)) is None:
            return False
        error = await self.send(Call(url=to.url, is_heartbeat=to.is_heartbeat, title=title, body=body, level=level))
        delivery = self._delivery(account, name)
        if error and error != delivery.error:
            log.warning("notify.failed", destination=name, reason=error)
        elif not error and not to.is_heartbeat:
            log.info("notify.sent", destination=name, title=title)
        delivery.error = error
        return not error

    def _delivery(self, account: str, name: str) -> _Delivery:
        return self._deliveries.setdefault((account, name), _Delivery(due_s=trio.current_time()))

    def _reporter(self, account: str) -> Reporter:
        nodes = self._owners.nodes(account)
        reachable, now_s = list(filter(self._is_live, nodes)), trio.current_time()
        recent = {node_id: at_s for node_id, at_s in self._reached_s.items() if now_s - at_s < QUIET_S_MIN}
        self._reached_s = recent | dict.fromkeys(reachable, now_s)
        away = recent.keys() - reachable
        return Reporter(node_id=self._node_id, name=self._name, nodes=nodes, reachable=reachable, briefly_away=away)

    def _read(self, account: str, kind: Kind, type_: type[T]) -> dict[str, T]:
        found = {}
        for name, value in self._owners.get(account, kind).items():
            # A node of a later version may have written it.
            with contextlib.suppress(DecodeError):
                found[name] = decode(value, type_)
        return found

    async def _note(self, account: str, changes: Mapping[str, Notice | None]) -> None:
        if changes:
            await self._owners.note(
                account, _NOTICES, {key: None if one is None else encode(one) for key, one in changes.items()}
            )


async def _repeat(step: Callable[[], Awaitable[None]], interval_s: float) -> None:
    while True:
        await step()
        await trio.sleep(interval_s)
