"""The bulk socket: a unix socket for local clients that write at a high rate.

A client pipelines thousands of requests on one connection, without the cost of HTTP or of a task or timer per request. Both
directions carry frames of a 4-byte big-endian length and deterministic CBOR (`schemas/bulk.cddl`):

    [id, "write", level, [op, …]]      ->  [id, "ok", [lane, seq]]
    [id, "read", what, level, key]     ->  [id, "ok", value]
    [id, "sync"]                       ->  [id, "ok", null]
    any                                ->  [id, code, message, hint]      a `FormationError` code

- The client chooses `id`. Responses are sent as they become ready, not in request order.
- `level` sets when a write is acknowledged and which state a read sees: 0 observed (on this node's disk and sent to peers), 1
  certified (on the disks of a quorum), 2 final (ordered by consensus). A void write returns an error if that is known at its
  level.
- The ops of a request enter this node's lane in order. An `op` is one of:
      [verb, object_id, body]            an event written by the node itself
      [verb, object_id, body, account]   on behalf of an account (32-byte key) that has delegated to this node
      bytes                              an intent signed by the account (COSE_Sign1)
- Requests start in the order sent, but a read does not wait for earlier writes.
- The node catches up with the voters before it refuses a write, before it reports that a key is unset, and before a
  connection's first read. Other reads may miss a recent write through another node, unless a `sync` precedes them. Later
  requests on the connection wait meanwhile, so their order is kept.
- An unknown request type gets an error and the connection stays open, so newer clients can probe. A malformed frame gets one
  error (with id 0 if it had none), and the connection is closed.
- The client must keep its side open until it has all responses. Accepted writes complete even if it disconnects.

Back-pressure: the node stops reading a connection that is at its limit of pending requests or buffered bytes.

Only the node's user and root may connect. Peer credentials are checked in addition to the socket's mode, because a mode can be
changed and a directory moved.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import trio

from formation.core.codec import ARRAY, UNSIGNED, decode, encode, item_head
from formation.core.config import check_socket_path
from formation.core.errors import (
    STATE_REFUSALS,
    DecodeError,
    DeniedError,
    FormationError,
    HostError,
    QuorumError,
    UnavailableError,
    UsageError,
)
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES
from formation.node.http.caller import peer_uid
from formation.p2p.wire.frames import FrameDecoder, encode_frame
from formation.state.log.block import BLOCK_OP_COUNT_MAX
from formation.state.service import Level, StateService, Token, WriteRequest, unconfirmed
from formation.state.view import View
from formation.supervision import TaskStatus

SOCKET_NAME = "bulk.sock"
# A request fills at most one block (256 KiB), plus some overhead for accounts and lengths.
FRAME_SIZE_MAX_BYTES = 320 * 1024
# Allows 100,000 requests per second when certification takes 10 ms.
IN_FLIGHT_COUNT_MAX = 1024
# Bytes of requests and responses buffered per connection. One frame may exceed the limit.
HELD_SIZE_MAX_BYTES = 1024 * 1024
# With the limit above, all connections together buffer at most 64 MiB.
CONNECTION_COUNT_MAX = 64
RECEIVE_SIZE_BYTES = 64 * 1024
# A client that does not read its final error must not keep its connection slot.
FINAL_ERROR_TIMEOUT_S = 1.0
_LISTEN_BACKLOG = 16
# Response id for a request that had none.
_NO_ID = 0
_SOCKET_UMASK = 0o177
_ARRAY_OF_THREE = item_head(ARRAY, 3)
_LEVELS = (Level.OBSERVED, Level.CERTIFIED, Level.FINAL)

Read = Callable[[Level, str], Any]
"""(level, key) -> a plain CBOR value. Raises `FormationError`."""


def view_reads(view: Callable[[], View]) -> dict[str, Read]:
    """Return the supported reads by name. Each read uses the view that is current when it runs.

    | name | key | value |
    |---|---|---|
    | value | `ACCOUNT_ID/KEY` | the bytes, or null if unset |
    | claim | `SPACE/KEY` | [holder, fence as [height, index], expires_ms in consensus time or 0], or null if free |

    Only consensus decides claims, so they are the same at every level.
    """

    def read_value(level: Level, object_id: str) -> bytes | None:
        account_id, _, key = object_id.partition("/")
        record = view().value(account_id, key, level)
        return None if record is None else record.value

    def read_claim(_level: Level, object_id: str) -> list[Any] | None:
        space, _, key = object_id.partition("/")
        lease = view().lease(space, key)
        return None if lease is None else [lease.owner, list(lease.fence), lease.expires_ms]

    return {"value": read_value, "claim": read_claim}


class BulkServer:
    """Serves the bulk socket.

    Args:
      path: the socket's path. An existing socket there is treated as stale and replaced.
      reads: the supported reads, by name.
      allowed_uids: users that may connect; by default the node's user and root.
    """

    def __init__(
        self, *, state: StateService, reads: Mapping[str, Read], path: Path, allowed_uids: frozenset[int] | None = None
    ) -> None:
        self._state = state
        self._reads = reads
        self._path = path
        self._allowed_uids = frozenset({os.geteuid(), 0}) if allowed_uids is None else allowed_uids
        self.connection_count = 0

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, then remove the socket.

        Raises:
          UsageError: the path is too long for a socket.
          HostError: the socket cannot be created.
        """
        listener = self._listen()
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(trio.serve_listeners, self._serve, [listener])
                task_status.started(None)
        finally:
            self._path.unlink(missing_ok=True)

    def _listen(self) -> trio.SocketListener:
        check_socket_path(self._path)
        bound = socket.socket(socket.AF_UNIX)
        # Create the socket with its final mode. Nothing awaits before the umask is restored.
        mask = os.umask(_SOCKET_UMASK)
        try:
            # Remove only a socket; any other file makes bind fail.
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISSOCK(self._path.lstat().st_mode):
                    self._path.unlink()
            bound.bind(str(self._path))
            bound.listen(_LISTEN_BACKLOG)
        except OSError as exc:
            bound.close()
            raise HostError(
                f"cannot listen at {self._path}: {exc.strerror}",
                hint="check that the directory exists and belongs to the node's user",
            ) from exc
        finally:
            os.umask(mask)
        return trio.SocketListener(trio.socket.from_stdlib_socket(bound))

    async def _serve(self, stream: trio.SocketStream) -> None:
        connection = _Connection(stream, self._state, self._reads)
        if peer_uid(stream.socket) not in self._allowed_uids:
            hint = "run the client as the node's user, with sudo -u"
            await connection.reject(DeniedError("only the node's user and root may use the bulk socket", hint=hint))
            return
        if self.connection_count >= CONNECTION_COUNT_MAX:
            message = f"the bulk socket has reached its limit of {CONNECTION_COUNT_MAX} connections"
            await connection.reject(UnavailableError(message, hint="reuse an open connection"))
            return
        self.connection_count += 1
        try:
            await connection.serve()
        finally:
            self.connection_count -= 1


class _Connection:
    """One client connection: a reader task that submits requests, and a writer task that sends responses in batches."""

    def __init__(self, stream: trio.abc.Stream, state: StateService, reads: Mapping[str, Read]) -> None:
        self._stream = stream
        self._state = state
        self._reads = reads
        self._decoder = FrameDecoder(size_max_bytes=FRAME_SIZE_MAX_BYTES)
        self._responses: list[bytes] = []
        self._count = 0
        """Accepted requests whose responses have not been written yet."""
        self._held_bytes = 0
        """Size of pending requests plus unsent responses."""
        self._is_ending = False
        self._has_read = False
        self._barriers: dict[tuple[bool, bool], bool | FormationError] = {}
        """The results of the barriers that began after the last bytes arrived, and so hold for all requests in them."""
        self._has_responses = trio.Event()
        self._has_capacity = trio.Event()

    async def reject(self, error: FormationError) -> None:
        """Send the error and close the connection."""
        self._respond(_NO_ID, 0, error)
        self._is_ending = True
        async with self._stream:
            with trio.move_on_after(FINAL_ERROR_TIMEOUT_S), contextlib.suppress(trio.BrokenResourceError):
                await self._write()

    async def serve(self) -> None:
        """Serve until the client closes its stream or violates the protocol."""
        async with self._stream, trio.open_nursery() as nursery:
            nursery.start_soon(self._write_and_cancel, nursery.cancel_scope)
            try:
                await self._read()
            except trio.BrokenResourceError:
                nursery.cancel_scope.cancel()
            except _NotARequest as exc:
                # The writer exits after sending this error.
                self._is_ending = True
                self._respond(exc.request_id, 0, exc.error)
                nursery.cancel_scope.deadline = trio.current_time() + FINAL_ERROR_TIMEOUT_S
            else:
                nursery.cancel_scope.cancel()

    async def _read(self) -> None:
        while chunk := await self._stream.receive_some(RECEIVE_SIZE_BYTES):
            try:
                frames = self._decoder.feed(chunk)
            except DecodeError as exc:
                raise _NotARequest(_NO_ID, exc.message) from exc
            self._barriers.clear()
            for frame in frames:
                while self._count >= IN_FLIGHT_COUNT_MAX or self._held_bytes >= HELD_SIZE_MAX_BYTES:
                    self._has_capacity = trio.Event()
                    await self._has_capacity.wait()
                await self._take(frame)

    async def _take(self, frame: bytes) -> None:
        try:
            item = decode(frame, list, what="request")
        except DecodeError as exc:
            raise _NotARequest(_NO_ID, exc.message) from exc
        if not item or type(item[0]) is not int or item[0] < 0:
            raise _NotARequest(_NO_ID, "a request must begin with its id, a non-negative integer")
        request_id: int = item[0]
        match item:
            case [_, "write", level, [*ops]] if _is_level(level) and 0 < len(ops) <= BLOCK_OP_COUNT_MAX:
                writes = [_write_request(request_id, op) for op in ops]
                self._hold(frame)
                done = partial(self._respond, request_id, len(frame))
                try:
                    self._state.submit_nowait(writes, _LEVELS[level], done, is_current=False)
                except STATE_REFUSALS:
                    await self._submit_again(writes, _LEVELS[level], done)
            case [_, "read", str(what), level, str(key)] if _is_level(level):
                self._hold(frame)
                self._respond(request_id, len(frame), await self._read_value(what, _LEVELS[level], key))
            case [_, "sync"]:
                self._hold(frame)
                self._respond(request_id, len(frame), await self._sync())
            case [_, str(name), *_] if name not in ("write", "read", "sync"):
                self._hold(frame)
                self._respond(
                    request_id, len(frame), UsageError(f"unknown request type {name[:40]!r}", hint="upgrade formation")
                )
            case _:
                raise _NotARequest(request_id, "malformed bulk request")

    def _hold(self, frame: bytes) -> None:
        self._count += 1
        self._held_bytes += len(frame)

    async def _catch_up(self, *, is_write: bool = False, is_final: bool = False) -> bool:
        if (result := self._barriers.get((is_write, is_final))) is None:
            try:
                result = await self._state.catch_up(is_write=is_write, is_final=is_final)
            except UnavailableError as exc:
                result = exc
            self._barriers[is_write, is_final] = result
        if isinstance(result, FormationError):
            raise result
        return result

    async def _submit_again(
        self, writes: Sequence[WriteRequest], level: Level, done: Callable[[Token | FormationError], None]
    ) -> None:
        try:
            self._state.submit_nowait(writes, level, done, is_current=await self._catch_up(is_write=True))
        except STATE_REFUSALS as exc:
            done(unconfirmed(exc))
        except UnavailableError as exc:
            done(exc)

    async def _sync(self) -> _Value | FormationError:
        try:
            if await self._catch_up(is_write=True, is_final=True):
                return _Value(None)
        except UnavailableError as exc:
            return exc
        return QuorumError("this node reaches too few voters to confirm its state", hint="formation status lists the voters")

    async def _read_value(self, what: str, level: Level, key: str) -> _Value | FormationError:
        read = self._reads.get(what)
        if read is None:
            return UsageError(f"unknown read type {what[:40]!r}", hint=f"one of: {', '.join(self._reads)}")
        try:
            value = read(level, key) if self._has_read else None
            if value is None:
                # Claims are ordered, so they are final after any barrier.
                await self._catch_up(is_final=level is Level.FINAL and what != "claim")
                self._has_read = True
                value = read(level, key)
            return _Value(value)
        except FormationError as exc:
            return exc

    def _respond(self, request_id: int, held_bytes: int, result: Token | _Value | FormationError) -> None:
        match result:
            case Token():
                payload = _ARRAY_OF_THREE + item_head(UNSIGNED, request_id) + _encode_written(result.lane, result.seq)
            case _Value():
                payload = encode([request_id, "ok", result.value])
            case FormationError():
                payload = encode([request_id, result.code, result.message, result.hint])
        frame = encode_frame(payload)
        self._held_bytes += len(frame) - held_bytes
        self._responses.append(frame)
        self._has_responses.set()

    async def _write_and_cancel(self, scope: trio.CancelScope) -> None:
        # Drop pending responses if the client has disconnected.
        with contextlib.suppress(trio.BrokenResourceError):
            await self._write()
        scope.cancel()

    async def _write(self) -> None:
        while self._responses or not self._is_ending:
            if not self._responses:
                self._has_responses = trio.Event()
                await self._has_responses.wait()
            # Responses completed by one certificate were queued together, so they go out in one write.
            responses, self._responses = self._responses, []
            data = b"".join(responses)
            await self._stream.send_all(data)
            self._count -= len(responses)
            self._held_bytes -= len(data)
            self._has_capacity.set()


@dataclass(slots=True)
class _Value:
    """The result of a read."""

    value: Any


class _NotARequest(Exception):  # noqa: N818 - what the client sent, not what went wrong here
    """A malformed frame, which closes the connection."""

    def __init__(self, request_id: int, message: str) -> None:
        super().__init__(message)
        self.request_id = request_id
        self.error = UsageError(message, hint="schemas/bulk.cddl defines the protocol")


@lru_cache(maxsize=1)
def _encode_written(lane: str, seq: int) -> bytes:
    """Return the part of a write's response that follows its id. The writes of one block complete together and share it."""
    return encode("ok") + encode([lane, seq])


def _is_level(level: object) -> bool:
    # `type` rejects True and False, which equal 1 and 0.
    return type(level) is int and level in range(len(_LEVELS))


def _write_request(request_id: int, op: object) -> WriteRequest:
    # Hot path: pattern matching would take four times as long.
    if type(op) is list and len(op) in (3, 4):
        verb, object_id, body, account = op if len(op) == 4 else (*op, None)
        is_key = type(account) is bytes and len(account) == PUBLIC_KEY_SIZE_BYTES
        if type(verb) is str and type(object_id) is str and type(body) is bytes and (is_key or len(op) == 3):
            return WriteRequest(verb=verb, object_id=object_id, body=body, account=account, intent=None)
    elif type(op) is bytes:
        return WriteRequest(verb="", object_id="", body=b"", account=None, intent=op)
    raise _NotARequest(
        request_id, "an op must be [verb, object_id, body], the same with a 32-byte account key appended, or a signed intent"
    )
