"""One client's connection to an ingress node, as HTTP/1.1: request after request, each to whom its Host belongs.

Theory of operation. The head is read as a whole and written anew (`ingress_http`). Most requests have no body, or one that is
here already: they go out in one piece, and nothing runs beside the wait for the answer. Only a body that is still to come is
sent by a task of its own, for a server may answer before it has all; the connection ends then. The one to the guest is kept for
this client's next request, and for nobody else's.

A request that went into a kept connection which the guest was just closing is sent once more, where that can do no harm (RFC
9110 section 9.2.2); and so is one whose guest died over it, but once only, for it may be what killed the guest. Once a byte of
an answer was passed on, a fault can only be told by cutting the connection.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import trio

from formation.net.ingress_backends import Backends, NobodyAnswersError, Reached
from formation.net.ingress_http import (
    CHUNKED,
    HEAD_END,
    HEAD_SIZE_MAX_BYTES,
    UNTIL_CLOSE,
    BadMessage,
    Request,
    Response,
    body_of,
    read_request,
    read_response,
    write_refusal,
    write_request,
    write_response,
)
from formation.net.ingress_line import STREAM_IDLE_S, TURN_CHUNK_COUNT, Line, Watch, join
from formation.net.ingress_orders import Place, Route, Table

# From its first byte; a phone in a tunnel takes less.
HEAD_TIMEOUT_S = 10.0
# Between requests: browsers keep theirs about as long.
IDLE_S = 60.0
# Until a guest begins to answer; reports and long polls take minutes.
ANSWER_TIMEOUT_S = 300.0
# For the next piece of a request's body to come, and for each piece of 128 KiB to be taken: a kilobyte a second passes.
PIECE_TIMEOUT_S = 120.0
# What a client may still be sending while it is told that it is refused.
LINGER_S = 2.0
# Answers before the answer: servers send one or two. More would be a way to keep this program to themselves.
INTERIM_COUNT_MAX = 16
# Chunks of a body that are read without a turn for others, a few milliseconds' work; and how much is read of one that has more.
CHUNK_COUNT_MAX = 512
_CRUMBS_SIZE_BYTES = 4096
_SAFE_METHODS = frozenset({b"GET", b"HEAD", b"OPTIONS"})
_SWITCHED = 101


class Served(Protocol):
    """What the sessions of a program share."""

    table: Table
    watch: Watch
    backends: Backends
    is_leaving: bool
    """No connection goes on behind its present answer."""
    request_count: int
    refused_count: int


class SinkGoneError(OSError):
    """Whoever was to have the bytes takes them no more."""


@dataclass(slots=True, eq=False)
class Session:
    """One connection.

    Args:
      line: to the client.
      client, own: its ends.
      only_host: what TLS was asked for; requests for other names are not meant for this connection.
    """

    served: Served
    line: Line
    client: Place
    own: Place
    only_host: str = ""
    is_idle: bool = True
    """Between requests."""
    _reached: Reached | None = None
    _is_answered: bool = False
    """Part of the present answer was passed on."""
    _is_sent: bool = True
    """The guest has the whole of the present request."""

    async def run(self) -> None:
        """Serve until either side has enough. Never raises what the client or a guest does."""
        try:
            while await self._serve_one():
                pass
            await self.line.end_sending()
        except BadMessage as exc:
            await self._refuse(exc)
        except OSError:
            # The client went away, or its answer broke off: it sees that by the end of its connection.
            pass
        finally:
            self._leave()

    async def _serve_one(self) -> bool:
        """One request; whether another may follow."""
        head = await self._next_head()
        if head is None:
            return False
        self.served.request_count += 1
        request = read_request(head)
        if self.only_host and request.host != self.only_host:
            raise BadMessage(421, "this connection is for another name")
        challenges = self.served.table.challenges
        if challenges and (answer := challenges.get(request.host + request.target.decode(), "").encode()):
            await self.line.send(
                b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (len(answer), answer)
            )
            return False
        route = self.served.table.hosts.get(request.host)
        if route is None:
            raise BadMessage(404, "nothing is published under this name")
        if not route.backends and route.tls_backends:
            # Its guests take HTTPS alone.
            raise BadMessage(308, "by HTTPS, please", place=f"https://{request.host}{request.target.decode()}")
        data = write_request(request, client=self.client[0], scheme="https" if self.only_host else "http")
        size, pending = request.size, self.line.pending
        self.line.due_s = self.served.watch.now_s + STREAM_IDLE_S
        if not 0 <= size <= len(pending):
            return await self._exchange(request, data, route)
        if size:
            data, self.line.pending = data + pending[:size], pending[size:]
        response = await self._ask(request, data, route)
        may_follow = await self._answer(request, response)
        if response.is_last:
            self._leave()
        return may_follow

    async def _next_head(self) -> bytes | None:
        """Of the next request; None: there is none."""
        line, watch = self.line, self.served.watch
        self._is_answered, self._is_sent = False, True
        if not line.pending:
            if self.served.is_leaving:
                return None
            line.due_s = watch.now_s + IDLE_S
            self.is_idle = True
            line.pending = await line.receive()
            self.is_idle = False
            if not line.pending:
                return None
        line.due_s = watch.now_s + HEAD_TIMEOUT_S
        if not line.pending[:1].isupper():
            raise BadMessage(400, "not a request")
        return await _read_head(line, too_long=431)

    async def _ask(self, request: Request, data: bytes, route: Route) -> Response:
        """Send a whole request, and read the head of its answer."""
        has_failed = False
        while True:
            is_kept = await self._reach(route)
            assert self._reached is not None
            try:
                await self._reached.line.send(data)
                return await self._read_response(request)
            except OSError as exc:
                is_late = self._reached.line.is_late
                self._leave()
                if has_failed or is_late or self._is_answered or request.method not in _SAFE_METHODS:
                    raise _no_answer(is_late=is_late) from exc
                has_failed = not is_kept

    async def _exchange(self, request: Request, data: bytes, route: Route) -> bool:
        """Send a request whose body is still to come, and pass on the answer meanwhile; whether another request may follow."""
        await self._reach(route)
        assert self._reached is not None
        guest, may_follow, is_last = self._reached.line, False, False
        faults: list[OSError | BadMessage] = []
        self._is_sent = False

        async def send() -> None:
            try:
                await _pass_message(data, self.line, guest, request.size, self.served.watch, pause_s=PIECE_TIMEOUT_S)
                self._is_sent = True
                self.line.due_s = self.served.watch.now_s + STREAM_IDLE_S
                if not self._is_answered:
                    guest.due_s = self.served.watch.now_s + ANSWER_TIMEOUT_S
            except SinkGoneError:
                # It may have answered before it had all; who reads its answer sees that.
                pass
            except (OSError, BadMessage) as exc:
                faults.append(exc)
                guest.cut()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            try:
                response = await self._read_response(request)
                may_follow, is_last = await self._answer(request, response), response.is_last
            except BadMessage as exc:
                faults.append(exc)
            except OSError as exc:
                faults.append(exc if self._is_answered else _no_answer(is_late=guest.is_late))
            nursery.cancel_scope.cancel()
        if faults:
            raise faults[0]
        if is_last or not self._is_sent:
            self._leave()
        if not self._is_sent:
            await self._linger()
        return may_follow

    async def _read_response(self, request: Request) -> Response:
        """The head of the answer; those that only say that it will come are passed on."""
        assert self._reached is not None
        guest = self._reached.line
        for _ in range(INTERIM_COUNT_MAX):
            guest.due_s = self.served.watch.now_s + ANSWER_TIMEOUT_S
            response = read_response(await _read_head(guest, too_long=502), request)
            if response.status >= 200 or response.status == _SWITCHED:
                return response
            if not request.is_old:
                await self.line.send(write_response(response, is_last=False))
        raise BadMessage(502, "no answer, but that there will be one")

    async def _answer(self, request: Request, response: Response) -> bool:
        """Pass an answer on; whether another request may follow."""
        assert self._reached is not None
        guest, watch = self._reached.line, self.served.watch
        is_last = request.is_last or response.size == UNTIL_CLOSE or not self._is_sent or self.served.is_leaving
        head = write_response(response, is_last=is_last)
        self._is_answered = True
        if response.status == _SWITCHED:
            await self.line.send(head)
            await join(self.line, guest, watch)
            return False
        await _pass_message(head, guest, self.line, response.size, watch, pause_s=STREAM_IDLE_S)
        return not is_last

    async def _reach(self, route: Route) -> bool:
        """Have a connection to a guest of this route; whether it is a kept one.

        Raises:
          BadMessage: none takes one.
        """
        if self._reached is not None:
            kept = self._reached.backend
            is_of_route = any((each.vm_id, each.guest_port) == (kept.vm_id, kept.guest_port) for each in route.backends)
            if is_of_route and self._reached.line.is_quiet():
                return True
            self._leave()
        try:
            self._reached = await self.served.backends.reach(
                route.backends, client=self.client, own=self.own, tells_client=route.tells_client
            )
        except NobodyAnswersError as exc:
            raise BadMessage(503, "nobody answers for this name just now") from exc
        return False

    def _leave(self) -> None:
        if self._reached is not None:
            self.served.backends.release(self._reached)
            self._reached = None

    async def _refuse(self, refusal: BadMessage) -> None:
        self.served.refused_count += 1
        if self._is_answered:
            return
        try:
            await self.line.send(write_refusal(refusal))
            await self._linger()
        except OSError:
            # It went away.
            pass

    async def _linger(self) -> None:
        """Let the client read what was said: to close while it still sends would take that from it."""
        self.line.due_s = self.served.watch.now_s + LINGER_S
        await self.line.end_sending()
        while await self.line.receive():
            await trio.lowlevel.checkpoint()


def _no_answer(*, is_late: bool) -> BadMessage:
    return BadMessage(504, "no answer in time") if is_late else BadMessage(502, "no answer")


async def _read_head(line: Line, *, too_long: int) -> bytes:
    """A head with its empty line.

    Raises:
      BadMessage: it is longer than heads are.
      OSError: the line ended before.
    """
    data = await line.receive()
    while (end := data.find(HEAD_END)) < 0:
        if len(data) > HEAD_SIZE_MAX_BYTES:
            raise BadMessage(too_long, "the head is too long")
        more = await line.receive()
        if not more:
            raise ConnectionResetError("it ended within a head")
        data += more
    end += len(HEAD_END)
    if end > HEAD_SIZE_MAX_BYTES:
        raise BadMessage(too_long, "the head is too long")
    line.pending = data[end:]
    return data[:end]


async def _pass_message(head: bytes, source: Line, sink: Line, size: int, watch: Watch, *, pause_s: float) -> None:
    """Send a head, and the body that comes from the source; what is there already goes with the head.

    Args:
      pause_s: how long the source may say nothing.

    Raises:
      SinkGoneError: the sink takes no more.
      OSError: the source ended too early.
      BadMessage: the body is none.
    """
    body, turn = body_of(size), 0
    data, source.pending = source.pending, b""
    if not size:
        source.pending = data
        data = b""
    out = head + body.feed(_next_piece(source, data, size)) if data else head
    while True:
        if body.rest:
            source.pending = body.rest + source.pending
        if out:
            sink.due_s = watch.now_s + PIECE_TIMEOUT_S
            try:
                await sink.send(out)
            except OSError as exc:
                raise SinkGoneError from exc
        if body.rest is not None:
            return
        source.due_s, sink.due_s = watch.now_s + pause_s, watch.now_s + STREAM_IDLE_S
        data = await source.receive()
        if not data:
            if size == UNTIL_CLOSE:
                return
            raise ConnectionResetError("it ended within a body")
        out = body.feed(_next_piece(source, data, size))
        turn += 1
        if source.pending or turn % TURN_CHUNK_COUNT == 0:
            await trio.lowlevel.checkpoint()


def _next_piece(source: Line, data: bytes, size: int) -> bytes:
    """As much of a body as is read at once; the source keeps the rest."""
    if size != CHUNKED or data.count(b"\n") <= 2 * CHUNK_COUNT_MAX:
        return data
    source.pending = data[_CRUMBS_SIZE_BYTES:]
    return data[:_CRUMBS_SIZE_BYTES]
