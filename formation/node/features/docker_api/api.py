"""The operations of the Docker API, for one reader. Each raises `FormationError`."""

from __future__ import annotations

import math

import trio

from formation.core.clock import NS_PER_MS, NS_PER_S
from formation.core.errors import DeniedError, NotFoundError, UsageError
from formation.core.model.workload.container import docker_id
from formation.core.model.workload.use import VmUse
from formation.core.spec.layout import options_of
from formation.node.features.docker_api import documents
from formation.node.features.docker_api.connection import JSON, Connection, json_line
from formation.node.features.docker_api.documents import Sample
from formation.node.features.docker_api.inventory import Inventory
from formation.node.features.docker_api.listing import RESTARTING, Container, network_names
from formation.node.features.docker_api.log_frames import STDERR, STDOUT, LogFrames
from formation.node.features.docker_api.query import CONTAINER_FILTERS, EVENT_FILTERS, NETWORK_FILTERS, Query
from formation.node.features.docker_api.sharing import LogRequest
from formation.node.features.docker_api.sources import Sources
from formation.node.features.docker_api.visibility import node_of
from formation.node.proxy.log_reader import LOG_TAIL_LINES_MAX

# As in Docker, whose client gives up after two seconds.
STATISTICS_INTERVAL_S = 1
# Traefik lists the containers, inspects each, and only then subscribes. It would miss a start in between for good, so a
# subscription this soon after a list begins at that list.
LIST_TO_EVENTS_S_MAX = 30.0
# A list has all labels, and stays in memory until its client has read it.
LIST_COUNT_MAX = 4
_SERVED = "it has only ping, version, info, events and networks, and the list, inspection, logs and stats of containers"


class DockerApi:
    """Responds to requests from an inventory."""

    def __init__(self, sources: Sources, inventory: Inventory) -> None:
        self._sources, self._local, self._inventory = sources, sources.local, inventory
        self._samples: dict[str, Sample] = {}
        self._lists = trio.Semaphore(LIST_COUNT_MAX)
        self._listed_s, self._listed_event_count = -math.inf, 0

    async def handle(self, http: Connection, query: Query) -> None:
        """Respond to a connection's current request."""
        if http.method in ("GET", "HEAD") and query.path == "/_ping":
            await http.respond(b"OK", "text/plain; charset=utf-8")
        elif http.method != "GET":
            raise DeniedError(
                f"Formation's Docker API is read-only, so it denies {http.method[:10]} {query.path[:100]}",
                hint="change services with formation compose, and update them with x-formation.updates",
            )
        elif query.path == "/version":
            await http.respond_json(documents.version(self._inventory.host))
        else:
            await self._inventory.ready.wait()
            await self._read(http, query)

    async def _read(self, http: Connection, query: Query) -> None:
        host, containers = self._inventory.host, self._inventory.containers.values()
        match query.path.split("/")[1:]:
            case ["info"]:
                await http.respond_json(documents.info(host, containers, now_ms=self._local.now_ms()))
            case ["events"]:
                await self._events(http, query)
            case ["networks"]:
                networks = (documents.network(host, name) for name in network_names(containers))
                await http.respond_json(list(filter(query.selector(NETWORK_FILTERS), networks)))
            case ["networks", wanted]:
                await http.respond_json(documents.network(host, self._find_network(wanted), containers))
            case ["containers", "json"]:
                async with self._lists:
                    now_ms = self._local.now_ms()
                    await http.respond_json([documents.summary(host, each, now_ms=now_ms) for each in self._list(query)])
            case ["containers", wanted, "json"]:
                await http.respond_json(documents.inspection(host, self._find(wanted)))
            case ["containers", wanted, "logs"]:
                await self._logs(http, query, self._find(wanted))
            case ["containers", wanted, "stats"]:
                await self._statistics(http, query, self._find(wanted))
            case _:
                raise DeniedError(f"Formation's Docker API does not show {query.path[:100]}", hint=_SERVED)

    def _list(self, query: Query) -> list[Container]:
        self._listed_s, self._listed_event_count = trio.current_time(), self._inventory.event_count
        limit = query.count("limit") or None
        wants_all = query.flag("all") or limit or "status" in query.filters()
        selected = filter(query.selector(CONTAINER_FILTERS), self._inventory.containers.values())
        return [each for each in selected if wants_all or each.is_running or each.state == RESTARTING][:limit]

    def _find(self, wanted: str) -> Container:
        reader, containers = self._inventory.reader, self._inventory.containers.values()
        found = [each for each in containers if wanted in (each.id, each.name)]
        # A hostname is the start of an id in Docker. The id of a stand-in is in no list.
        if not found and wanted in (documents.hostname(reader.spec), docker_id(reader.vm_id)):
            own = [each for each in containers if each.record.spec.app == reader.spec.app]
            found = sorted(own, key=lambda each: each.record.vm_id != reader.vm_id)[:1]
        found = found or [each for each in containers if each.id.startswith(wanted)]
        if len(found) > 1:
            raise UsageError(f"several containers match {wanted[:100]}", hint="give a whole id")
        if not found:
            raise NotFoundError(f"No such container: {wanted[:100]}")
        return found[0]

    def _find_network(self, wanted: str) -> str:
        names = network_names(self._inventory.containers.values())
        found = [wanted] if wanted in names else [name for name in names if documents.network_id(name).startswith(wanted)]
        if len(found) != 1:
            raise NotFoundError(f"network {wanted[:100]} not found")
        return found[0]

    async def _events(self, http: Connection, query: Query) -> None:
        inventory, is_wanted = self._inventory, query.selector(EVENT_FILTERS)
        since_ns, until_ns = query.time_ns("since"), query.time_ns("until")
        if since_ns is not None or until_ns is not None:
            seen_count = 0
        elif trio.current_time() - self._listed_s <= LIST_TO_EVENTS_S_MAX:
            seen_count = self._listed_event_count
        else:
            seen_count = inventory.event_count

        async def produce() -> None:
            nonlocal seen_count
            while True:
                changed, events, seen_count = inventory.changed, inventory.events_after(seen_count), inventory.event_count
                for event in events:
                    if (since_ns or 0) <= event.time_ns <= (until_ns or math.inf) and is_wanted(event):
                        await http.write(json_line(documents.event_message(event)))
                with trio.move_on_after(self._time_left_s(until_ns)):
                    await changed.wait()
                if not changed.is_set():
                    return

        await http.stream(JSON, produce)

    async def _logs(self, http: Connection, query: Query, container: Container) -> None:
        record, until_ns, tail = container.record, query.time_ns("until"), query.count("tail")
        frames = LogFrames(
            streams=[number for name, number in (("stdout", STDOUT), ("stderr", STDERR)) if query.flag(name)],
            names_streams=bool(record.spec.runs_in),
            has_timestamps=query.flag("timestamps"),
            is_raw=options_of(record.spec).has_terminal,
            until_ms=(until_ns or 0) // NS_PER_MS,
        )
        if not frames.streams:
            raise UsageError("Bad parameters: you must choose at least one stream")
        request = LogRequest(
            reader_id=self._inventory.reader.vm_id,
            vm_id=record.vm_id,
            line_count=LOG_TAIL_LINES_MAX if tail is None else min(tail, LOG_TAIL_LINES_MAX),
            # A collector continues one nanosecond after its last line.
            since_ms=-(-(query.time_ns("since") or 0) // NS_PER_MS),
            follows=query.flag("follow") and self._time_left_s(until_ns) > 0,
        )

        async def receive() -> bytes:
            chunk = b""
            with trio.move_on_after(self._time_left_s(until_ns) if request.follows else math.inf):
                chunk = await next_chunk()
            return chunk  # noqa: RET504 - the block may have been cancelled

        async def produce() -> None:
            while chunk := await receive():
                await http.write(frames.feed(chunk))
            await http.write(frames.finish())

        async with self._sources.sharing.open_log(node_of(record), request) as next_chunk:
            media_type = f"application/vnd.docker.{'raw' if frames.is_raw else 'multiplexed'}-stream"
            await http.stream(media_type, produce, is_endless=request.follows)

    async def _statistics(self, http: Connection, query: Query, container: Container) -> None:
        async def produce() -> None:
            while current := self._inventory.containers.get(container.id):
                await http.write(json_line(self._measure(current)))
                await trio.sleep(STATISTICS_INTERVAL_S)

        if query.flag("stream", default=True):
            await http.stream(JSON, produce)
        else:
            await http.respond_json(self._measure(container))

    def _measure(self, container: Container) -> documents.Document:
        """Nodes report a share of CPU, so Docker's counter is the sum of that since the reader first asked."""
        use = (self._sources.vmm.uses.of(container.record) if container.is_running else None) or VmUse()
        now_ns = self._local.clock.now_ns()
        previous = self._samples.get(container.id) or Sample(time_ns=now_ns - NS_PER_S)
        cpu_ns = previous.cpu_ns + max(0, now_ns - previous.time_ns) * use.cpu_percent // 100
        sample = self._samples[container.id] = Sample(time_ns=now_ns, cpu_ns=cpu_ns, memory_bytes=use.memory_bytes)
        for container_id in self._samples.keys() - self._inventory.containers.keys():
            del self._samples[container_id]
        return documents.statistics(self._inventory.host, container, sample=sample, previous=previous)

    def _time_left_s(self, until_ns: int | None) -> float:
        return max(0.0, (until_ns - self._local.clock.now_ns()) / NS_PER_S) if until_ns else math.inf
