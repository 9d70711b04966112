"""Fuzz what a guest sends to its Docker socket, and the log that another node sends for it."""

from __future__ import annotations

import trio
import trio.testing

from formation.core.errors import DecodeError, UsageError
from formation.core.model.guest_exec import Frame, Kind
from formation.node.features.docker_api.connection import Connection
from formation.node.features.docker_api.listing import list_containers
from formation.node.features.docker_api.query import CONTAINER_FILTERS, Query
from formation.node.features.docker_api.relay import Relay
from tests.fuzz.documents import refusing
from tests.unit.node.features.docker_api.test_listing import LOG, framed, service

_TARGET = b'/v1.4/x?all=1&tail=5&since=1.5&filters={"name":["^/w.*|b"],"label":{"a=b":true}}'
_REQUEST = b"GET %s HTTP/1.1\r\nHost: d\r\n\r\n" % _TARGET
_FRAMES = (Frame(Kind.START), Frame(Kind.DATA, _REQUEST), Frame(Kind.CREDIT), Frame(Kind.END))


def _take_target(data: bytes) -> None:
    query = Query(data.decode("latin-1"))
    query.flag("all")
    query.count("tail")
    query.time_ns("since")
    query.selector(CONTAINER_FILTERS)(*list_containers([service()]).values())


def _take_frames(data: bytes) -> None:
    async def handle(http: Connection) -> None:
        _take_target(http.target.encode())
        await http.respond_json({})

    async def run() -> None:
        guest, node = trio.testing.memory_stream_pair()
        await guest.send_all(data)
        with trio.move_on_after(1000):
            await Relay(node, lambda channel: Connection(channel).serve(handle)).run()

    try:
        trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    except ExceptionGroup as group:
        if group.split(DecodeError)[1]:
            raise
        raise DecodeError("the relay has ended") from group


DOCKER_API = {
    "Docker request": (refusing(_take_target, UsageError), (_TARGET,)),
    "Docker socket": (_take_frames, (b"".join(frame.encode() for frame in _FRAMES),)),
    "Docker log": (lambda data: framed(data, 7, has_timestamps=True), (LOG,)),
}
