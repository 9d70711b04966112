"""Passes an owner's request for a backup on to the node that has the target.

The request on `/formation/backup-app/2` is the CBOR array [target, permit], and the response is `Sent` as JSON, or null if
the target's disk is away. Version 0.3.0 has only `/formation/backup-app/1`, with the CBOR response [time, bytes sent].
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, UnavailableError
from formation.core.ids import NodeId
from formation.core.units import MIB
from formation.node.features.backups.peer_jobs import request_job, serve_jobs
from formation.node.queries.local import LocalNode

PROTOCOL = "/formation/backup-app/2"
FIRST_PROTOCOL = "/formation/backup-app/1"
# A warning for each service and folder of the largest app.
RESPONSE_SIZE_MAX_BYTES = MIB


class AwayError(UnavailableError):
    """A target's disk is unplugged, as its owner has allowed."""

    def __init__(self) -> None:
        super().__init__("its disk is away", hint="mount it")


class Sent(msgspec.Struct, frozen=True, kw_only=True):
    """A backup that a target has."""

    taken_ms: int
    sent_bytes: int
    pause_ms: int = 0
    warnings: tuple[str, ...] = ()


def serve_backups(local: LocalNode, back_up: Callable[[str, bytes], Awaitable[Sent]]) -> None:
    """Register the protocols. `back_up` takes a target's name and the permit."""

    async def run(raw: bytes) -> Sent:
        name, permit = decode(raw, tuple[str, bytes])
        await local.state.catch_up()
        return await back_up(name, permit)

    async def serve(_: NodeId, raw: bytes) -> bytes:
        try:
            return msgspec.json.encode(await run(raw))
        except AwayError:
            return b"null"

    async def serve_first(_: NodeId, raw: bytes) -> bytes:
        sent = await run(raw)
        return encode([sent.taken_ms, sent.sent_bytes])

    serve_jobs(local, PROTOCOL, serve)
    serve_jobs(local, FIRST_PROTOCOL, serve_first)


async def request_backup(local: LocalNode, node_id: NodeId, name: str, permit: bytes) -> Sent:
    """Back up the app that a permit names to another node's target."""
    hint = f"start that node, or run formation backup target remove {name}"
    unreachable = UnavailableError(f"its node {local.node_name(node_id)} is unreachable", hint=hint)

    async def request(protocol: str) -> bytes:
        if not local.is_live_member(node_id):
            raise unreachable
        raw = encode([name, permit])
        return await request_job(local, node_id, protocol, raw, size_max_bytes=RESPONSE_SIZE_MAX_BYTES, unreachable=unreachable)

    try:
        sent: Sent | None = msgspec.json.decode(await request(PROTOCOL), type=Sent | None)
        if sent is None:
            raise AwayError
        return sent
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"node {local.node_name(node_id)} sent an invalid response") from exc
    except UnavailableError as exc:
        if exc is not unreachable:
            raise
    taken_ms, sent_bytes = decode(await request(FIRST_PROTOCOL), tuple[int, int])
    warning = f"its node {local.node_name(node_id)} did not confirm that it has the latest writes; upgrade that node"
    return Sent(taken_ms=taken_ms, sent_bytes=sent_bytes, warnings=(warning,))
