"""Responds to other peers' Kademlia queries, and limits the streams and the query rate of each."""

from __future__ import annotations

from collections import Counter
from itertools import islice

import trio

from formation.core.errors import DecodeError, UnavailableError, UsageError
from formation.core.ids import NodeId
from formation.p2p.kad.address_filter import may_be_reported
from formation.p2p.kad.providers import OwnKeys, ProviderStore
from formation.p2p.kad.routing_table import (
    RoutingTable,
    as_peer_entry,
    group_of_address,
    host_of_address,
)
from formation.p2p.kad.wire import (
    K,
    Kind,
    Message,
    MessageDecoder,
    PeerEntry,
    encode_message,
    peer_entries,
    peer_id_bytes,
    position_of,
)
from formation.p2p.score import Offence
from formation.p2p.transport import READ_SIZE_MAX_BYTES, ByteStream, OffenceCallback, Transport

# Inbound streams. One stream may carry several queries in sequence, as go-libp2p sends them.
SERVED_PER_PEER_MAX = 8
# Above this total each peer gets one stream, so the connection limit bounds the number.
SERVED_COUNT_MAX = 128
# For receiving one whole query and sending its response, so that a slow sender cannot hold a slot.
IDLE_TIMEOUT_S = 15.0
QUESTIONS_PER_STREAM_MAX = 256
# Rate limit per peer, across its streams; excess queries are delayed. A response costs tenths of a millisecond. A lookup
# queries each peer once, and republishing a thousand images sends six queries at a time.
QUESTION_INTERVAL_S = 0.02
QUESTION_BURST_COUNT = 100
# Providers sent in, and accepted from, one response.
PROVIDER_COUNT_MAX = 20


class KadServer:
    """Responds from the routing table and the provider records that it shares with the node's client."""

    def __init__(
        self, transport: Transport, table: RoutingTable, records: ProviderStore, own_keys: OwnKeys, on_offence: OffenceCallback
    ) -> None:
        self._transport, self._table, self._records, self._own_keys = transport, table, records, own_keys
        self._on_offence = on_offence
        self._serving: Counter[NodeId] = Counter()
        self._paid_until_s: dict[NodeId, float] = {}
        """For each client, the GCRA theoretical arrival time: each query adds QUESTION_INTERVAL_S."""
        self.served_count = 0

    async def serve(self, node_id: NodeId, stream: ByteStream) -> None:
        """Respond to the queries on one stream."""
        is_full = self._serving.total() >= SERVED_COUNT_MAX
        if self._serving[node_id] >= (1 if is_full else SERVED_PER_PEER_MAX):
            await stream.aclose()
            return
        self._serving[node_id] += 1
        try:
            await self._serve_stream(node_id, stream)
        except DecodeError:
            self._on_offence(node_id, Offence.MALFORMED)
            raise
        finally:
            self._serving[node_id] -= 1
            if not self._serving[node_id]:
                del self._serving[node_id]

    async def _serve_stream(self, node_id: NodeId, stream: ByteStream) -> None:
        decoder = MessageDecoder()
        for _ in range(QUESTIONS_PER_STREAM_MAX):
            with trio.move_on_after(IDLE_TIMEOUT_S) as limit:
                try:
                    question = await receive_message(stream, decoder)
                except UnavailableError:
                    return  # a client may disconnect abruptly once it has its response
                if question is None:
                    return
                answer = self._respond(node_id, question)
                if answer is not None:
                    await stream.send_all(encode_message(answer))
                elif question.kind is not Kind.ADD_PROVIDER:
                    await stream.aclose()
                    return
            if limit.cancelled_caught:
                return
            self.served_count += 1
            await self._pace(node_id)

    async def _pace(self, node_id: NodeId) -> None:
        """Delay a peer that exceeds the query rate (generic cell rate algorithm)."""
        now_s = trio.current_time()
        paid_s = max(self._paid_until_s.pop(node_id, now_s), now_s) + QUESTION_INTERVAL_S
        # The oldest entries come first. Expiring up to two per call keeps the map bounded.
        for other in [other for other, until_s in islice(self._paid_until_s.items(), 2) if until_s <= now_s]:
            del self._paid_until_s[other]
        self._paid_until_s[node_id] = paid_s
        await trio.sleep_until(paid_s - QUESTION_BURST_COUNT * QUESTION_INTERVAL_S)

    def _respond(self, node_id: NodeId, question: Message) -> Message | None:
        if question.kind is not Kind.PING and not question.key:
            raise DecodeError("Kademlia query has no key")
        match question.kind:
            case Kind.PING:
                return question
            case Kind.FIND_NODE:
                return Message(kind=Kind.FIND_NODE, closer=self._closer(node_id, question.key))
            case Kind.GET_PROVIDERS:
                return Message(
                    kind=Kind.GET_PROVIDERS,
                    key=question.key,
                    closer=self._closer(node_id, question.key),
                    providers=self._providers(question.key),
                )
            case Kind.ADD_PROVIDER:
                self._take_provider(node_id, question)
                return None
            case _:
                return None  # value storage is not supported

    def _closer(self, caller: NodeId, key: bytes) -> tuple[PeerEntry, ...]:
        """Return the contacts closest to a key, plus the peer with that id if it is connected, even as a client."""
        nearest = self._table.closest(position_of(key), count_max=K + 1)
        told = [as_peer_entry(contact) for contact in nearest if contact.node_id != caller]
        named = next((n for n in self._transport.connected() if _is_named(n, key)), None)
        if named is not None and named != caller:
            # Add its current addresses: since its last response it may have moved or switched to relays.
            contact = self._table.get(named)
            before = () if contact is None else contact.addresses
            now = peer_entries([(named, (*before, *announced_addresses(self._transport, named)))])
            told = [*now, *(each for each in told if each.node_id != named)]
        return tuple(each for each in told if each.addresses)[:K]

    def _providers(self, key: bytes) -> tuple[PeerEntry, ...]:
        providers = self._records.get(key, now_s=trio.current_time(), count_max=PROVIDER_COUNT_MAX)
        if key in self._own_keys:
            own = peer_entries([(self._transport.node_id, self._transport.own_addresses())])
            providers = (*own, *providers)[:PROVIDER_COUNT_MAX]
        return providers

    def _take_provider(self, node_id: NodeId, question: Message) -> None:
        """Store a provider record with the peer's signed addresses. A peer may announce only itself."""
        if any(told.node_id == node_id for told in question.providers):
            seen_at = self._transport.seen_at(node_id)
            self._records.add(
                question.key,
                PeerEntry(node_id=node_id, addresses=announced_addresses(self._transport, node_id)),
                network=group_of_address(seen_at),
                host=host_of_address(seen_at),
                now_s=trio.current_time(),
            )


def announced_addresses(transport: Transport, node_id: NodeId) -> tuple[str, ...]:
    """Return the plausible addresses that a connected peer announces for itself."""
    seen_at, own = transport.seen_at(node_id), transport.own_addresses()
    return tuple(a for a in transport.advertised_addresses(node_id) if may_be_reported(a, seen_at=seen_at, own=own))


def _is_named(node_id: NodeId, key: bytes) -> bool:
    try:
        return peer_id_bytes(node_id) == key
    except UsageError:
        return False


async def receive_message(stream: ByteStream, decoder: MessageDecoder) -> Message | None:
    """Return the next message, or None if the peer closed the stream."""
    while (message := decoder.next_message()) is None:
        data = await stream.receive_some(READ_SIZE_MAX_BYTES)
        if not data:
            return None
        decoder.push(data)
    return message
