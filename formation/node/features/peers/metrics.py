"""The metrics of connections, messages, relays and Kademlia."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from formation.node.observability.prometheus import MetricSnapshot, counter, gauge, histogram
from formation.node.queries.local import LocalNode
from formation.p2p.service import PeerScore, Reach

# Scores are at most 0, and a peer is banned at -100.
_SCORE_RANGES = ((-50.0, "-100 to -50"), (-10.0, "-50 to -10"), (0.0, "-10 to 0"))
_SCORE_FINE = "0"
_SCORE_BANNED = "banned"

PEERS = gauge("formation_peers", "Peers by state: known and connected, known and disconnected, or unknown.", "state")
PEERS_BY_SCORE = gauge("formation_peers_by_score", "Peers with a recorded score, by score range.", "score")
CONNECTIONS = gauge("formation_connections", "Open peer connections, inbound and outbound.")
STREAMS = gauge("formation_streams_inbound", "Open inbound streams.")
HANDSHAKES = gauge("formation_handshakes", "Inbound connections whose handshake is in progress.")
REFUSED = counter(
    "formation_connections_refused_total",
    "Connections closed because of a connection limit or a failed handshake.",
    "reason",
)
STREAMS_REFUSED = counter("formation_streams_refused_total", "Inbound streams reset because of the concurrency limit.")
NETWORK_BYTES = counter(
    "formation_network_bytes_total", "Bytes transferred on peer connections, after encryption.", "direction"
)
REACHABILITY = gauge(
    "formation_reachability", "Whether peers can connect to this node: 1 for the current state, 0 for the others.", "state"
)
RELAYS_HELD = gauge("formation_relays", "Relays on which this node has a reservation.")
RELAY_PLACES = gauge("formation_relay_reservations", "Relay reservations that other nodes have on this node.")
RELAY_CIRCUITS = gauge("formation_relay_circuits", "Open circuits that this node relays.")
RELAY_BYTES = counter("formation_relay_bytes_total", "Bytes relayed for other nodes.")
RELAY_REFUSED = counter(
    "formation_relay_refused_total", "Relay reservations and circuits rejected because of a limit.", "reason"
)
RELAY_CUT = counter("formation_relay_cut_total", "Relay circuits closed at their byte or time limit.", "reason")
PUNCHED = counter("formation_hole_punching_total", "Hole punching attempts on relayed connections, by result.", "state")
DIAL_BACKS_REFUSED = counter(
    "formation_dial_backs_refused_total", "AutoNAT dial-back requests rejected for their rate or their target address."
)
LINKS = gauge("formation_links", "Open direct links to voters.")
PROTOCOL_MESSAGES = counter(
    "formation_protocol_messages_total", "Frames, requests and gossip messages, by protocol.", "protocol", "direction"
)
PROTOCOL_BYTES = counter(
    "formation_protocol_bytes_total",
    "Payload bytes of frames, requests and gossip messages, by protocol.",
    "protocol",
    "direction",
)
DROPPED = counter("formation_messages_dropped_total", "Outbound messages dropped and inbound messages rejected.", "reason")
REQUEST_SECONDS = histogram(
    "formation_request_duration_seconds",
    "Time from sending a request to a connected peer until the response or the failure.",
    "protocol",
)
REQUESTS_REFUSED = counter(
    "formation_requests_refused_total", "Inbound requests rejected as malformed or over the per-peer limit."
)
STREAMS_FAILED = counter("formation_streams_failed_total", "Inbound streams whose handler failed.")
MESH_DEGREE = gauge("formation_gossip_mesh_degree", "Peers in the gossip mesh.", "topic")
KAD_SERVER = gauge("formation_kad_is_server", "1 if this node is a Kademlia server.")
KAD_PEERS = gauge("formation_kad_table_peers", "Peers in the Kademlia routing table.")
KAD_RECORDS = gauge(
    "formation_kad_provider_records", "Kademlia provider records, stored for other nodes or published by this node.", "owner"
)
KAD_LOOKUPS = counter("formation_kad_lookups_total", "Kademlia lookups, by outcome.", "outcome")
KAD_QUESTIONS = counter("formation_kad_questions_total", "Kademlia requests sent and received.", "direction")
KAD_UNANSWERED = counter("formation_kad_questions_unanswered_total", "Outbound Kademlia requests that failed or timed out.")


def put_peer_metrics(local: LocalNode, snapshot: MetricSnapshot) -> None:
    """Add all of these metrics."""
    for put in (_put_peers, _put_reachability, _put_messages, _put_kad):
        put(local, snapshot)


def _put_peers(local: LocalNode, snapshot: MetricSnapshot) -> None:
    p2p, transport = local.p2p, local.p2p.transport_statistics()
    states = Counter(("connected" if peer.connected else "away") if peer.is_known else "stranger" for peer in p2p.peers())
    snapshot.put_all(PEERS, {state: states[state] for state in ("connected", "away", "stranger")})
    snapshot.put_all(PEERS_BY_SCORE, peers_by_score(p2p.scores()))
    snapshot.put(CONNECTIONS, transport.connection_count)
    snapshot.put(STREAMS, transport.stream_count)
    snapshot.put(HANDSHAKES, transport.handshake_count)
    snapshot.put_all(
        REFUSED,
        {
            "handshake_failed": transport.handshake_failed_count,
            "handshake_displaced": transport.handshake_displaced_count,
            "no_place": transport.connection_refused_count,
            "displaced": transport.connection_displaced_count,
        },
    )
    snapshot.put(STREAMS_REFUSED, transport.stream_refused_count)
    snapshot.put_all(NETWORK_BYTES, {"sent": transport.sent_bytes, "received": transport.received_bytes})
    snapshot.put_all(MESH_DEGREE, transport.mesh_degrees)


def peers_by_score(scores: tuple[PeerScore, ...]) -> Mapping[str, int]:
    """Count the peers in each score range."""
    counts = dict.fromkeys((_SCORE_BANNED, *(name for _, name in _SCORE_RANGES), _SCORE_FINE), 0)
    for peer in scores:
        if peer.banned_for_s > 0:
            counts[_SCORE_BANNED] += 1
        else:
            counts[next((name for limit, name in _SCORE_RANGES if peer.score < limit), _SCORE_FINE)] += 1
    return counts


def _put_messages(local: LocalNode, snapshot: MetricSnapshot) -> None:
    figures, transport = local.p2p.statistics(), local.p2p.transport_statistics()
    snapshot.put(LINKS, figures.link_count)
    for protocol, counts in local.p2p.traffic().items():
        snapshot.put(PROTOCOL_MESSAGES, counts.sent_count, protocol, "sent")
        snapshot.put(PROTOCOL_MESSAGES, counts.received_count, protocol, "received")
        snapshot.put(PROTOCOL_BYTES, counts.sent_bytes, protocol, "sent")
        snapshot.put(PROTOCOL_BYTES, counts.received_bytes, protocol, "received")
        if counts.latency is not None:
            snapshot.put(REQUEST_SECONDS, counts.latency, protocol)
    snapshot.put_all(
        DROPPED,
        {
            "link_full_or_down": figures.frame_dropped_count,
            "link_fault": figures.frame_fault_count,
            "link_rate": local.state.status().dropped_frame_count,
            "gossip_rejected": figures.gossip_rejected_count,
            "gossip_ignored": figures.gossip_ignored_count,
            "gossip_malformed": transport.gossip_malformed_count,
            "gossip_bad_signature": transport.gossip_bad_signature_count,
            "gossip_duplicate": transport.gossip_duplicate_count,
        },
    )
    snapshot.put(REQUESTS_REFUSED, figures.request_refused_count)
    snapshot.put(STREAMS_FAILED, figures.stream_failed_count)


def _put_kad(local: LocalNode, snapshot: MetricSnapshot) -> None:
    kad = local.p2p.kad_statistics()
    snapshot.put(KAD_SERVER, kad.is_server)
    snapshot.put(KAD_PEERS, kad.contact_count)
    snapshot.put_all(KAD_RECORDS, {"others": kad.record_count, "own": kad.own_key_count})
    snapshot.put_all(KAD_LOOKUPS, kad.lookup_counts)
    snapshot.put_all(KAD_QUESTIONS, {"sent": kad.asked_count, "received": kad.served_count})
    snapshot.put(KAD_UNANSWERED, kad.ask_failed_count)


def _put_reachability(local: LocalNode, snapshot: MetricSnapshot) -> None:
    found = local.p2p.reachability()
    snapshot.put_all(REACHABILITY, {reach.value: int(found.verdict is reach) for reach in Reach})
    snapshot.put(RELAYS_HELD, len(found.relays))
    book, counters = local.p2p.relay_figures()
    snapshot.put(RELAY_PLACES, book.reservation_count)
    snapshot.put(RELAY_CIRCUITS, book.circuit_count)
    snapshot.put(RELAY_BYTES, counters.size_bytes)
    snapshot.put_all(RELAY_CUT, {"bytes": counters.cut_bytes_count, "time": counters.cut_time_count})
    punched, failed, refused = local.p2p.punch_figures()
    snapshot.put_all(PUNCHED, {"direct": punched, "still_relayed": failed})
    snapshot.put(DIAL_BACKS_REFUSED, refused)
    snapshot.put_all(RELAY_REFUSED, {"no_place": book.reservation_refused_count, "no_circuit": book.circuit_refused_count})
