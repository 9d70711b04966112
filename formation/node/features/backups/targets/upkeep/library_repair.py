"""Completes the damaged backups of libraries from the account's other targets.

Each node has its own key, so the donor's node decrypts the files. On `/formation/library-repair/1`, a node that has one of the
account's targets sends a `FileRequest` as JSON. It gets only the versions that it can name exactly, and no key. Each file comes
as frames that end with an empty one, and each frame starts with a byte that tells it from the last, which has the response.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import aclosing, closing
from functools import partial
from typing import Annotated

import msgspec
import structlog
import trio

from formation.backup.folders.refill import PART_COUNT_MAX, PIECE_SIZE_MAX_BYTES, Version
from formation.core.errors import DecodeError, DeniedError, FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.core.units import KIB, MIB
from formation.node.features.backups.access import has_target, target_nodes
from formation.node.features.backups.folders.upkeep import TakePiece, lend_files, repair_folders
from formation.node.features.backups.peer_jobs import REQUEST_TIMEOUT_S
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.entry import Entry
from formation.node.features.backups.targets.upkeep.inspection import inspect_folders
from formation.node.features.backups.targets.upkeep.visit import Visit
from formation.node.queries.local import LocalNode
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import AnswerDecoder, encode_error, encode_response

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/library-repair/1"
# The most files, with paths of the greatest length.
REQUEST_SIZE_MAX_BYTES = MIB
RESPONSE_SIZE_MAX_BYTES = 16 * KIB
# As long as a slow target may take for a search or for one pack.
SILENCE_S_MAX = 1800.0
# Each runs restic. A node repairs each of its targets by itself.
STREAM_COUNT_MAX, STREAM_PER_PEER_MAX = 4, 2
_PIECE, _RESPONSE = b"\0", b"\1"


class FileRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks for files of the libraries at a target."""

    account: str
    target: str
    source: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    """The part of a repository's name that stands for the folders' node."""
    files: Annotated[tuple[Version, ...], msgspec.Meta(max_length=PART_COUNT_MAX)]


class LibraryRepairs:
    """Both sides of the protocol. `find_entry` takes an account and the name of a target on this node."""

    def __init__(self, local: LocalNode, find_entry: Callable[[str, str], Entry]) -> None:
        self._local, self._find_entry = local, find_entry
        self._slots = Slots(count_max=STREAM_COUNT_MAX, per_peer_max=STREAM_PER_PEER_MAX)
        local.p2p.serve_stream(PROTOCOL, self._serve, is_bulk=True)

    async def repair(self, visit: Visit) -> None:
        """Send what the other targets have of the damaged snapshots, this node's first. No repository may be open."""
        local, target, (saved, _) = self._local, visit.target, await visit.saved_folders()
        for node_id, name in sorted(target_nodes(local, target.account), key=lambda each: each[0] != local.node_id):
            if (node_id, name) != (local.node_id, target.name) and visit.damaged_snapshots:
                visit.report("repairing the folders at")
                donor = partial(self.fetch, NodeId(node_id), target.account, name)
                try:
                    await repair_folders(local, visit.connection, target, saved, donor)
                except FormationError as exc:
                    log.info("backup.not_repaired", target=target.name, donor=name, error=exc.message)
                await inspect_folders(visit, saved, 0.0)

    async def fetch(
        self, node_id: NodeId, account: str, target: str, source: str, files: Sequence[Version], take: TakePiece
    ) -> None:
        """Pass on those of the files that a target of any node has. Raises `FormationError`."""
        request = FileRequest(account=account, target=target, source=source, files=tuple(files))
        if node_id == self._local.node_id:
            await self._lend(request, take)
            return
        if not self._local.is_live_member(node_id):
            raise UnavailableError(f"node {self._local.node_name(node_id)} is unreachable", hint="formation node list")
        async with aclosing(await self._local.p2p.open_stream(node_id, PROTOCOL)) as stream:
            await _send(stream, msgspec.json.encode(request))
            while (frame := await _receive(stream)).startswith(_PIECE):
                await take(frame[1:])
        if AnswerDecoder(size_max_bytes=RESPONSE_SIZE_MAX_BYTES).feed(frame[1:]) is None:
            raise DecodeError(f"node {self._local.node_name(node_id)} sent an incomplete response")

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        if not self._local.state.view.may_write(caller):
            return
        try:
            with self._slots.take(caller):
                with trio.fail_after(REQUEST_TIMEOUT_S):
                    request = _parse(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES))
                if not has_target(self._local, caller, request.account):
                    raise DeniedError("the cluster does not know this target", hint="run formation backup target add again")
                await self._lend(request, lambda piece: _send(stream, _PIECE + piece))
            response = encode_response(b"")
        except FormationError as exc:
            response = encode_error(exc)
        except trio.TooSlowError:
            return
        await _send(stream, _RESPONSE + response)

    async def _lend(self, request: FileRequest, take: TakePiece) -> None:
        """Do not wait for the target's turn, because two targets may be repairing each other."""
        entry = self._find_entry(request.account, request.target)
        with entry.unchanged(), closing(Connection(entry.target.access)) as connection:
            await lend_files(self._local, connection, entry.target, request.source, request.files, take)


def _parse(raw: bytes) -> FileRequest:
    try:
        return msgspec.json.decode(raw, type=FileRequest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise DecodeError(f"invalid request for files: {exc}") from exc


async def _send(stream: ByteStream, payload: bytes) -> None:
    with trio.move_on_after(SILENCE_S_MAX):
        return await send_frame(stream, payload)
    raise UnavailableError("the other node does not read", hint="formation node list")


async def _receive(stream: ByteStream) -> bytes:
    with trio.move_on_after(SILENCE_S_MAX):
        return await receive_frame(stream, size_max_bytes=1 + PIECE_SIZE_MAX_BYTES)
    raise UnavailableError("the other node has fallen silent", hint="formation node list")
