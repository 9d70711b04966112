"""Monkey patches for py-libp2p 0.8.1, applied once before the first host is created.

The patches replace private methods, so `apply_patches` rejects any other version. To upgrade, run the tests marked `net`
without `apply_patches`: a patch whose symptom test then passes is no longer needed.

Other defects are avoided by `Muxer` (streams), `Gossip` (receiving messages) and `Libp2pTransport`, which bypasses `dial_peer`
with its 250 ms delay, single address per transport and 60 s block after a failure.
"""

from __future__ import annotations

import importlib.metadata
import logging
import socket
from typing import Any

import trio
from libp2p.exceptions import ParseError
from libp2p.host.basic_host import BasicHost
from libp2p.io.exceptions import ConnectionClosedError, MessageTooLarge
from libp2p.io.trio import TrioTCPStream
from libp2p.network import swarm
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.swarm import Swarm
from libp2p.protocol_muxer import multiselect_communicator
from libp2p.pubsub import gossipsub, pubsub, rpc_queue
from libp2p.pubsub.pb import rpc_pb2
from libp2p.stream_muxer import muxer_multistream
from libp2p.tools.anyio_service.trio_manager import TrioManager
from libp2p.transport.tcp import tcp
from libp2p.utils.varint import read_varint_prefixed_bytes_limited

from formation.core.errors import HostError
from formation.p2p.libp2p.gater import admitting, handle_inbound_connection
from formation.p2p.libp2p.muxer import Muxer
from formation.p2p.libp2p.pnet import ProtectedConnection
from formation.p2p.wire.multiaddrs import Scope, scope_of

LIBP2P_VERSION = "0.8.1"

IDENTIFY_TIMEOUT_S = 15.0
# Outbound gossip RPCs queued per peer. The library's limit of 32 lost a third of the messages at 50 per second.
GOSSIP_QUEUE_COUNT_MAX = 4096
# Without a byte limit, a peer that does not read would pin 4096 times 512 KiB.
GOSSIP_QUEUE_SIZE_MAX_BYTES = 8 * 1024 * 1024
# Per multistream-select message, as in js-libp2p. Formation's messages are under 50 bytes.
NEGOTIATION_SIZE_MAX_BYTES = 1024
READ_SIZE_BYTES = 256 * 1024
# Towards the internet. It fits a path MTU of 1280 in both directions, even if ICMP errors are filtered.
SEGMENT_SIZE_MAX_BYTES = 1220

_logger = logging.getLogger(__name__)
_applied = False


def apply_patches() -> None:
    """Patch the library. Idempotent.

    Raises:
      HostError: an unsupported version of libp2p is installed.
    """
    global _applied
    check_version(importlib.metadata.version("libp2p"))
    if _applied:
        return
    _patch_connections()
    # The library instantiates this name regardless of the configured muxer class.
    muxer_multistream.Yamux = Muxer
    swarm.new_protected_conn = ProtectedConnection
    # The swarm never uses its resolver, whose construction imports most of dnspython.
    swarm.DNSResolver = lambda: None
    _patch_gossip()
    _applied = True


def check_version(version: str) -> None:
    """Check that the patches were written for this libp2p version.

    Raises:
      HostError: the version is not LIBP2P_VERSION.
    """
    if version != LIBP2P_VERSION:
        raise HostError(
            f"libp2p {version} is installed, but Formation requires {LIBP2P_VERSION}",
            hint=f"pip install libp2p=={LIBP2P_VERSION}",
        )


# --- connections -----------------------------------------------------------------------------------------------------


def _patch_connections() -> None:
    Swarm._handle_inbound_connection = handle_inbound_connection
    Swarm.add_conn = admitting(Swarm.add_conn)
    multiselect_communicator.read_delim = _read_delim
    SwarmConn._handle_muxed_stream = _guard_stream_handler(SwarmConn._handle_muxed_stream)
    TrioManager._find_parent_task = _find_no_parent_task
    TrioTCPStream.read = _read_tcp
    tcp._open_tcp_stream_from = open_tcp_stream
    BasicHost._identify_task_entry = _guard_identify(BasicHost._identify_task_entry)


async def open_tcp_stream(host: str, port: int, source: tuple[str, int] | None) -> trio.SocketStream:
    """Connect to an IP address, from a listen address if `source` is given. Raises OSError.

    Unpatched, a connection stalls at its first large message on a narrow path that filters ICMP errors.
    """
    sock = trio.socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        if source is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            await sock.bind(source)
        if scope_of(host) == Scope.WORLD:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_SIZE_MAX_BYTES)
        await sock.connect((host, port))
    except BaseException:
        sock.close()
        raise
    return trio.SocketStream(sock)


def _guard_stream_handler(handle: Any) -> Any:
    """Reset a stream whose handler raises, or that exceeds its connection's stream limit.

    Unpatched, the exception reaches the swarm's nursery, so bad UTF-8 in multistream or a malformed RPC ends the process.
    """

    async def handle_guarded(self: Any, stream: Any) -> None:
        admission = self.swarm.admission
        if not admission.may_open(len(self.streams)):
            await stream.reset()
            return
        admission.stream_count += 1
        try:
            await handle(self, stream)
        except Exception as exc:  # noqa: BLE001 - supervision boundary of one stream
            _logger.debug("stream of %s failed: %r", self.muxed_conn.peer_id, exc)
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                try:
                    await stream.reset()
                except Exception as reset_exc:  # noqa: BLE001 - its connection is gone
                    _logger.debug("reset failed: %r", reset_exc)
        finally:
            admission.stream_count -= 1

    return handle_guarded


def _guard_identify(identify: Any) -> Any:
    """Add a timeout and an exception handler to identify. It runs as a trio system task, so any exception ends the process."""

    async def identify_guarded(self: Any, peer_id: Any, reason: str) -> None:
        try:
            with trio.move_on_after(IDENTIFY_TIMEOUT_S):
                await identify(self, peer_id, reason)
        except Exception as exc:  # noqa: BLE001 - supervision boundary: identify only gives hints
            _logger.debug("identify of %s failed: %r", peer_id, exc)

    return identify_guarded


def _find_no_parent_task(self: Any, task: Any) -> None:
    """Make every task a root task. The original scans all live tasks for each gossip message, only for statistics."""


async def _read_delim(reader: Any) -> bytes:
    """Read a size-limited multistream-select message. Unpatched, any peer can pin 26 MB per negotiation."""
    try:
        data = await read_varint_prefixed_bytes_limited(reader, NEGOTIATION_SIZE_MAX_BYTES)
    except (MessageTooLarge, ValueError) as exc:
        raise ParseError(f"invalid negotiation message: {exc}") from exc
    if data[-1:] != b"\n":
        raise ParseError("negotiation message does not end with a newline")
    return bytes(data[:-1])


async def _read_tcp(self: Any, n: int | None = None) -> bytes:
    """Read through a buffer. Unpatched, each Noise message costs two system calls: one for the length, one for the body."""
    if n == 0:
        return b""
    async with self.read_lock:
        buffer: bytes = self.__dict__.get("_unread", b"")
        start: int = self.__dict__.get("_unread_start", 0)
        if start >= len(buffer):
            try:
                buffer, start = await self.stream.receive_some(READ_SIZE_BYTES), 0
            except trio.BrokenResourceError as exc:
                raise ConnectionClosedError(f"TCP connection reset: {exc}", transport="tcp") from exc
            except trio.ClosedResourceError:
                return b""
        end = len(buffer) if n is None else min(len(buffer), start + n)
        self._unread, self._unread_start = (buffer, end) if end < len(buffer) else (b"", 0)
        return buffer[start:end]


# --- gossip ---------------------------------------------------------------------------------------------------------


class LongQueue(rpc_queue.RpcQueue):  # type: ignore[misc] # the library is untyped here
    """A longer RPC queue with a byte limit. The library's queue of 32 RPCs per peer drops bursts."""

    def __init__(self) -> None:
        super().__init__(max_size=GOSSIP_QUEUE_COUNT_MAX)
        self.size_bytes = 0

    def push(self, rpc: Any, priority: bool = False) -> bool:
        """Enqueue an RPC. Return False if the queue is full."""
        size_bytes = rpc.ByteSize()
        if self.size_bytes + size_bytes > GOSSIP_QUEUE_SIZE_MAX_BYTES or not super().push(rpc, priority):
            return False
        self.size_bytes += size_bytes
        return True

    async def pop(self) -> Any:
        """Return the next RPC, or None once the queue is closed."""
        rpc = await super().pop()
        if rpc is not None:
            self.size_bytes -= rpc.ByteSize()
        return rpc


class _NoPubsub:
    """Replaces `Pubsub` in gossipsub's `isinstance` check, so that not every RPC builds and verifies a signed peer record.

    The first RPC on a stream, which pubsub itself builds, still carries the record.
    """


def _patch_gossip() -> None:
    pubsub.RpcQueue = LongQueue
    gossipsub.Pubsub = _NoPubsub
    gossipsub.GossipSub._emit_control_msgs = _emit_control_msgs


async def _emit_control_msgs(self: Any, to_graft: Any, to_prune: Any, to_gossip: Any) -> None:
    """Build control messages per peer. The original leaks one peer's GRAFTs to the next, which makes meshes asymmetric."""
    for peer in {*to_graft, *to_prune, *to_gossip}:
        ihaves = [rpc_pb2.ControlIHave(messageIDs=ids, topicID=topic) for topic, ids in to_gossip.get(peer, {}).items()]
        grafts = [rpc_pb2.ControlGraft(topicID=topic) for topic in to_graft.get(peer, ())]
        prunes = [rpc_pb2.ControlPrune(topicID=topic, backoff=self.prune_back_off) for topic in to_prune.get(peer, ())]
        await self.emit_control_message(self.pack_control_msgs(ihaves, grafts, prunes), peer)
