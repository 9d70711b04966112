"""The metrics of `GET /metrics`. A test checks that docs/reference/metrics.md lists them all.

Label values come from small fixed sets. No label names a peer, account or VM, because anyone can create any number of those.
The exception are the use and the copies of a limited number of VMs that run on this node.
"""

from __future__ import annotations

import os
import resource
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

import trio

from formation import __version__
from formation.core.clock import NS_PER_S
from formation.core.model.copies import CopyState
from formation.core.spec import VmPhase
from formation.net.dns.wire import Code
from formation.node.observability.prometheus import Family, MetricKind, MetricSnapshot
from formation.node.queries.node import NodeQueries
from formation.p2p.service import PeerScore, Reach
from formation.pack.service import PackService

_families: list[Family] = []
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_SIZE_BYTES = os.sysconf("SC_PAGE_SIZE")
# Scores are at most 0, and a peer is banned at -100.
_SCORE_RANGES = ((-50.0, "-100 to -50"), (-10.0, "-50 to -10"), (0.0, "-10 to 0"))
_SCORE_FINE = "0"
_SCORE_BANNED = "banned"
# VMs of this node whose copies get series of their own. All VMs count in the totals.
COPIED_VM_COUNT_MAX = 100
# The same for their use.
MEASURED_VM_COUNT_MAX = 256


def _family(kind: MetricKind, name: str, text: str, *labels: str) -> Family:
    family = Family(name, kind, text, labels)
    _families.append(family)
    return family


def _gauge(name: str, text: str, *labels: str) -> Family:
    return _family("gauge", name, text, *labels)


def _counter(name: str, text: str, *labels: str) -> Family:
    return _family("counter", name, text, *labels)


BUILD_INFO = _gauge("formation_build_info", "Always 1. The label gives the Formation version.", "version")

PEERS = _gauge("formation_peers", "Peers by state: known and connected, known and disconnected, or unknown.", "state")
PEERS_BY_SCORE = _gauge("formation_peers_by_score", "Peers with a recorded score, by score range.", "score")
CONNECTIONS = _gauge("formation_connections", "Open peer connections, inbound and outbound.")
STREAMS = _gauge("formation_streams_inbound", "Open inbound streams.")
HANDSHAKES = _gauge("formation_handshakes", "Inbound connections whose handshake is in progress.")
REFUSED = _counter(
    "formation_connections_refused_total",
    "Connections closed because of a connection limit or a failed handshake.",
    "reason",
)
STREAMS_REFUSED = _counter("formation_streams_refused_total", "Inbound streams reset because of the concurrency limit.")
NETWORK_BYTES = _counter(
    "formation_network_bytes_total", "Bytes transferred on peer connections, after encryption.", "direction"
)

REACHABILITY = _gauge(
    "formation_reachability", "Whether peers can connect to this node: 1 for the current state, 0 for the others.", "state"
)
RELAYS_HELD = _gauge("formation_relays", "Relays on which this node has a reservation.")
RELAY_PLACES = _gauge("formation_relay_reservations", "Relay reservations that other nodes have on this node.")
RELAY_CIRCUITS = _gauge("formation_relay_circuits", "Open circuits that this node relays.")
RELAY_BYTES = _counter("formation_relay_bytes_total", "Bytes relayed for other nodes.")
RELAY_REFUSED = _counter(
    "formation_relay_refused_total", "Relay reservations and circuits rejected because of a limit.", "reason"
)
RELAY_CUT = _counter("formation_relay_cut_total", "Relay circuits closed at their byte or time limit.", "reason")
PUNCHED = _counter("formation_hole_punching_total", "Hole punching attempts on relayed connections, by result.", "state")
DIAL_BACKS_REFUSED = _counter(
    "formation_dial_backs_refused_total", "AutoNAT dial-back requests rejected for their rate or their target address."
)

LINKS = _gauge("formation_links", "Open direct links to voters.")
PROTOCOL_MESSAGES = _counter(
    "formation_protocol_messages_total", "Frames, requests and gossip messages, by protocol.", "protocol", "direction"
)
PROTOCOL_BYTES = _counter(
    "formation_protocol_bytes_total",
    "Payload bytes of frames, requests and gossip messages, by protocol.",
    "protocol",
    "direction",
)
DROPPED = _counter("formation_messages_dropped_total", "Outbound messages dropped and inbound messages rejected.", "reason")
REQUEST_SECONDS = _family(
    "histogram",
    "formation_request_duration_seconds",
    "Time from sending a request to a connected peer until the response or the failure.",
    "protocol",
)
REQUESTS_REFUSED = _counter(
    "formation_requests_refused_total", "Inbound requests rejected as malformed or over the per-peer limit."
)
STREAMS_FAILED = _counter("formation_streams_failed_total", "Inbound streams whose handler failed.")
MESH_DEGREE = _gauge("formation_gossip_mesh_degree", "Peers in the gossip mesh.", "topic")

KAD_SERVER = _gauge("formation_kad_is_server", "1 if this node is a Kademlia server.")
KAD_PEERS = _gauge("formation_kad_table_peers", "Peers in the Kademlia routing table.")
KAD_RECORDS = _gauge(
    "formation_kad_provider_records", "Kademlia provider records, stored for other nodes or published by this node.", "owner"
)
KAD_LOOKUPS = _counter("formation_kad_lookups_total", "Kademlia lookups, by outcome.", "outcome")
KAD_QUESTIONS = _counter("formation_kad_questions_total", "Kademlia requests sent and received.", "direction")
KAD_UNANSWERED = _counter("formation_kad_questions_unanswered_total", "Outbound Kademlia requests that failed or timed out.")

QUORUM = _gauge("formation_state_has_quorum", "1 if enough voters are online to certify blocks.")
LEVEL = _gauge("formation_state_is_level", "1 if the last sync round found this node up to date.")
VOTERS = _gauge("formation_state_voters", "Voters by state, as seen from this node.", "state")
ACK_AGE = _gauge("formation_state_ack_age_seconds", "Longest time since any one voter's last new acknowledgement.")
OPERATIONS = _gauge(
    "formation_state_operations", "Operations stored on this node, by level: observed, certified or final.", "level"
)
LANES = _gauge("formation_state_lanes", "Lanes known to this node.")
FORKED = _gauge("formation_state_forked_lanes", "Lanes forked by their author.")
UNCERTIFIED = _gauge("formation_state_uncertified_blocks", "Blocks waiting for a quorum of acknowledgements.")
UNCOVERED = _gauge("formation_state_uncovered_blocks", "Certified blocks that are not final yet.")
EPOCH = _gauge("formation_state_epoch", "Current committee epoch.")
HEIGHT = _gauge("formation_state_height", "Height of the consensus log that this node has applied.")
VIEW = _gauge("formation_state_view", "Current consensus view. It rises faster than the height while leaders fail.")
SPINE_TIME = _gauge("formation_state_final_time_seconds", "Unix time of the newest final block, or 0 if there is none.")
CHECKPOINT = _gauge(
    "formation_state_checkpoint_height", "Height of the newest checkpoint stored on this node, or 0 if there is none."
)
POSITION = _gauge("formation_state_feed_position", "Position of the newest event in this node's change feed.")
CLOCK_AHEAD = _gauge("formation_state_clock_ahead_seconds", "How far a voter's clock or a held block is ahead of this node.")

STORE_BYTES = _gauge("formation_store_size_bytes", "Disk space used by the replicated state.")
IMAGES = _gauge("formation_images", "Images stored on this node.")
IMAGE_BYTES = _counter("formation_image_bytes_total", "Image bytes sent to and received from peers.", "direction")

VMS = _gauge("formation_vms", "VMs in the cluster, by phase.", "phase")
VMS_SLEEPING = _gauge("formation_vms_sleeping", "Running VMs in the cluster that are asleep.")
VMS_HERE = _gauge("formation_vms_here", "VMs on this node, by state.", "state")
VM_FAULTS = _counter("formation_vm_faults_total", "Failed reconciliation steps of this node's VMs.")
VM_CPU = _gauge("formation_vm_cpu_cores", "Host CPUs that a VM on this node used in the last 10 s.", "vm_id", "vm")
VM_MEMORY = _gauge(
    "formation_vm_memory_bytes", "Host memory of a VM on this node, as its proportional set size.", "vm_id", "vm"
)
DISK_USED = _gauge("formation_vm_disk_used_bytes", "Data on a root disk or volume on this node.", "vm_id", "vm", "disk")
DISK_FREE = _gauge(
    "formation_vm_disk_free_bytes", "Space left on that disk, including what it can grow by.", "vm_id", "vm", "disk"
)
DISK_STORED = _gauge("formation_vm_disk_stored_bytes", "Space that the disk takes on this node.", "vm_id", "vm", "disk")
DISKS_FULL = _gauge("formation_vm_disks_full", "Root disks and volumes in the cluster that are nearly full and cannot grow.")

VM_COPIES = _gauge("formation_vm_copies", "VMs in the cluster, by the state of their copies.", "state")
COPY_BEHIND = _gauge(
    "formation_vm_copy_behind_seconds", "Longest time for which any VM's writes may be missing from a late copy."
)
COPY_AGE = _gauge(
    "formation_vm_copy_age_seconds",
    "Age of the newest good copy of a VM on this node, for each copy holder. An idle VM's copy is old and still current.",
    "vm_id",
    "vm",
    "holder",
)
COPY_PROGRESS = _gauge(
    "formation_vm_copy_progress_ratio", "Progress of a long transfer of a VM on this node.", "vm_id", "vm", "activity"
)
COPY_POINTS = _counter("formation_copy_points_total", "Points that this node recorded for its VMs.")
COPY_FAILURES = _counter("formation_copy_failures_total", "Failed attempts to copy this node's VMs.")
COPY_STAGED = _counter(
    "formation_copy_staged_bytes_total", "Stored size of the new objects of points, which each copy holder pulls."
)
COPY_SENT = _counter("formation_copy_sent_bytes_total", "Bytes of objects that this node served to other nodes.")
COPY_CAPTURES = _counter("formation_copy_captures_total", "Captures of the disks of this node's VMs.")
COPY_PAUSE = _counter("formation_copy_pause_seconds_total", "Time for which captures paused this node's guests.")

DNS_ANSWERS = _counter("formation_dns_answers_total", "DNS answers from the cluster's zone, by response code.", "outcome")
DNS_FORWARDED = _counter("formation_dns_forwarded_total", "DNS queries forwarded to upstream resolvers.", "outcome")
DNS_LIMITED = _counter("formation_dns_limited_total", "DNS queries from untrusted clients that exceeded the rate limit.")

INGRESS_OPEN = _gauge("formation_ingress_open", "Open ingress connections, to clients and to guests.")
INGRESS_CONNECTIONS = _counter("formation_ingress_connections_total", "Connections accepted by the ingress.")
INGRESS_REQUESTS = _counter("formation_ingress_requests_total", "HTTP requests received by the ingress.")
INGRESS_REFUSED = _counter("formation_ingress_refused_total", "Connections and requests rejected by the ingress.")

TASKS = _gauge("formation_tasks", "Running trio tasks in the node process.")
CPU = _counter("process_cpu_seconds_total", "User and system CPU time of the node process.")
RSS = _gauge("process_resident_memory_bytes", "Resident memory of the node process.")
VIRTUAL = _gauge("process_virtual_memory_bytes", "Virtual memory of the node process.")
FDS = _gauge("process_open_fds", "Open file descriptors.")
FDS_MAX = _gauge("process_max_fds", "Maximum number of open file descriptors.")
STARTED = _gauge("process_start_time_seconds", "Unix time at which the node process started.")

FAMILIES = tuple(_families)


def metrics_text(reads: NodeQueries, pack: PackService) -> str:
    """Collect all metrics and render them in the Prometheus text format."""
    snapshot = MetricSnapshot(FAMILIES)
    snapshot.put(BUILD_INFO, 1, __version__)
    _put_peers(snapshot, reads)
    _put_messages(snapshot, reads)
    _put_kad(snapshot, reads)
    _put_state(snapshot, reads)
    _put_images_and_vms(snapshot, reads, pack)
    _put_use(snapshot, reads)
    _put_copies(snapshot, reads)
    _put_dns(snapshot, reads)
    _put_ingress(snapshot, reads)
    put_process(snapshot)
    return snapshot.text()


def _put_peers(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    p2p, transport = reads.p2p, reads.p2p.transport_statistics()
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


def _put_messages(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    _put_reachability(snapshot, reads)
    figures, transport = reads.p2p.statistics(), reads.p2p.transport_statistics()
    snapshot.put(LINKS, figures.link_count)
    for protocol, counts in reads.p2p.traffic().items():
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
            "link_rate": reads.state.status().dropped_frame_count,
            "gossip_rejected": figures.gossip_rejected_count,
            "gossip_ignored": figures.gossip_ignored_count,
            "gossip_malformed": transport.gossip_malformed_count,
            "gossip_bad_signature": transport.gossip_bad_signature_count,
            "gossip_duplicate": transport.gossip_duplicate_count,
        },
    )
    snapshot.put(REQUESTS_REFUSED, figures.request_refused_count)
    snapshot.put(STREAMS_FAILED, figures.stream_failed_count)


def _put_kad(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    kad = reads.p2p.kad_statistics()
    snapshot.put(KAD_SERVER, kad.is_server)
    snapshot.put(KAD_PEERS, kad.contact_count)
    snapshot.put_all(KAD_RECORDS, {"others": kad.record_count, "own": kad.own_key_count})
    snapshot.put_all(KAD_LOOKUPS, kad.lookup_counts)
    snapshot.put_all(KAD_QUESTIONS, {"sent": kad.asked_count, "received": kad.served_count})
    snapshot.put(KAD_UNANSWERED, kad.ask_failed_count)


def _put_reachability(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    found = reads.p2p.reachability()
    snapshot.put_all(REACHABILITY, {reach.value: int(found.verdict is reach) for reach in Reach})
    snapshot.put(RELAYS_HELD, len(found.relays))
    book, counters = reads.p2p.relay_figures()
    snapshot.put(RELAY_PLACES, book.reservation_count)
    snapshot.put(RELAY_CIRCUITS, book.circuit_count)
    snapshot.put(RELAY_BYTES, counters.size_bytes)
    snapshot.put_all(RELAY_CUT, {"bytes": counters.cut_bytes_count, "time": counters.cut_time_count})
    punched, failed, refused = reads.p2p.punch_figures()
    snapshot.put_all(PUNCHED, {"direct": punched, "still_relayed": failed})
    snapshot.put(DIAL_BACKS_REFUSED, refused)
    snapshot.put_all(RELAY_REFUSED, {"no_place": book.reservation_refused_count, "no_circuit": book.circuit_refused_count})


def _put_state(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    state = reads.state.status()
    online_count = sum(voter.is_online for voter in state.voters)
    snapshot.put(QUORUM, state.has_quorum)
    snapshot.put(LEVEL, state.is_level)
    snapshot.put_all(VOTERS, {"online": online_count, "silent": len(state.voters) - online_count})
    ages_s = [voter.last_ack_age_s for voter in state.voters if voter.last_ack_age_s is not None]
    snapshot.put(ACK_AGE, max(ages_s, default=0.0))
    snapshot.put_all(
        OPERATIONS,
        {"observed": state.observed_count, "certified": state.certified_count, "final": state.final_count},
    )
    snapshot.put(LANES, state.lane_count)
    snapshot.put(FORKED, state.evidence_count)
    snapshot.put(UNCERTIFIED, state.uncertified_count)
    snapshot.put(UNCOVERED, state.uncovered_count)
    snapshot.put(EPOCH, state.epoch)
    snapshot.put(HEIGHT, state.height)
    snapshot.put(VIEW, state.spine_view)
    snapshot.put(SPINE_TIME, state.spine_time_ms / 1000)
    snapshot.put(CHECKPOINT, state.checkpoint_height)
    snapshot.put(POSITION, state.position)
    snapshot.put(CLOCK_AHEAD, state.clock_ahead_ms / 1000)
    snapshot.put(STORE_BYTES, reads.state.store_size_bytes)


def _put_images_and_vms(snapshot: MetricSnapshot, reads: NodeQueries, pack: PackService) -> None:
    images = pack.statistics()
    snapshot.put(IMAGES, images.image_count)
    snapshot.put_all(IMAGE_BYTES, {"sent": images.served_bytes, "received": images.pulled_bytes})
    vms = [(vm, reads.phase(vm)[0]) for vm in reads.state.view.vms()]
    phases = Counter(phase for _, phase in vms)
    snapshot.put_all(VMS, {phase.value: phases[phase] for phase in VmPhase})
    snapshot.put(VMS_SLEEPING, sum(reads.is_asleep(vm, phase) for vm, phase in vms))
    here = reads.vmm.statistics()
    snapshot.put_all(VMS_HERE, {state: here[state] for state in ("held", "running", "working")})
    snapshot.put(VM_FAULTS, here["faults"])


def _put_use(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    snapshot.put(DISKS_FULL, sum(len(reads.full_disks(vm)) for vm in reads.state.view.vms()))
    for vm in reads.local_vms()[:MEASURED_VM_COUNT_MAX]:
        if (use := reads.vmm.uses.of(vm)) is None:
            continue
        snapshot.put(VM_CPU, use.cpu_percent / 100, vm.vm_id, vm.spec.name)
        snapshot.put(VM_MEMORY, use.memory_bytes, vm.vm_id, vm.spec.name)
        for disk in use.disks:
            snapshot.put(DISK_USED, disk.used_bytes, vm.vm_id, vm.spec.name, disk.name)
            snapshot.put(DISK_FREE, disk.free_bytes, vm.vm_id, vm.spec.name, disk.name)
            snapshot.put(DISK_STORED, disk.stored_bytes, vm.vm_id, vm.spec.name, disk.name)


def _put_copies(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    copier = reads.vmm.copies.copier.statistics
    snapshot.put(COPY_POINTS, copier.point_count)
    snapshot.put(COPY_FAILURES, copier.failure_count)
    snapshot.put(COPY_STAGED, copier.staged_bytes)
    snapshot.put(COPY_SENT, reads.vmm.copies.transfer.served_bytes)
    snapshot.put(COPY_CAPTURES, copier.capture_count)
    snapshot.put(COPY_PAUSE, copier.pause_ms / 1000)
    now_s = reads.clock.now_ns() / NS_PER_S
    vms = [(vm, reads.copies(vm)) for vm in reads.state.view.vms()]
    states = Counter(summary.state for _, summary in vms)
    snapshot.put_all(VM_COPIES, {state.value: states[state] for state in CopyState})
    behind_s = [now_s - summary.behind_since_ms / 1000 for _, summary in vms if summary.state is CopyState.LATE]
    snapshot.put(COPY_BEHIND, max([0.0, *behind_s]))
    here = [
        (vm, summary)
        for vm, summary in vms
        if vm.placement is not None and vm.placement.node_id == reads.node_id and (summary.holders or summary.activity)
    ]
    for vm, summary in here[:COPIED_VM_COUNT_MAX]:
        # Node names are not unique.
        for holder in dict.fromkeys(summary.holders):
            snapshot.put(COPY_AGE, max(0.0, now_s - summary.taken_ms / 1000), vm.vm_id, vm.spec.name, holder)
        if summary.activity:
            ratio = summary.done_bytes / max(1, summary.total_bytes)
            snapshot.put(COPY_PROGRESS, ratio, vm.vm_id, vm.spec.name, summary.activity)


def _put_ingress(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    report = reads.ingress.report
    snapshot.put(INGRESS_OPEN, report.open_count)
    snapshot.put(INGRESS_CONNECTIONS, report.connection_count)
    snapshot.put(INGRESS_REQUESTS, report.request_count)
    snapshot.put(INGRESS_REFUSED, report.refused_count)


def _put_dns(snapshot: MetricSnapshot, reads: NodeQueries) -> None:
    dns = reads.dns
    snapshot.put_all(DNS_ANSWERS, {code.name.lower(): dns.responder.counts[code] for code in Code})
    failed_count = dns.forwarder.failed_count
    snapshot.put_all(DNS_FORWARDED, {"answered": dns.forwarder.asked_count - failed_count, "failed": failed_count})
    snapshot.put(DNS_LIMITED, dns.limited_count)


def put_process(snapshot: MetricSnapshot) -> None:
    """Add the process metrics under their standard names, omitting any that /proc does not provide."""
    snapshot.put(TASKS, trio.lowlevel.current_statistics().tasks_living)
    times = os.times()
    snapshot.put(CPU, times.user + times.system)
    snapshot.put(FDS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    for family, value in _proc_values():
        snapshot.put(family, value)


def _proc_values() -> Iterator[tuple[Family, float]]:
    try:
        virtual, resident = Path("/proc/self/statm").read_text().split()[:2]
        yield VIRTUAL, int(virtual) * _PAGE_SIZE_BYTES
        yield RSS, int(resident) * _PAGE_SIZE_BYTES
        yield FDS, len(os.listdir("/proc/self/fd"))
        # Field 22 of proc(5). Count from the end of the command name, which may contain spaces and parentheses.
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
        booted = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime "))
        yield STARTED, int(booted.split()[1]) + ticks / _TICKS_PER_S
    except (OSError, StopIteration):
        return
