"""Every decoder of untrusted input, behind one interface: it takes bytes and returns or raises DecodeError."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import cbor2

from formation.core.codec import decode, encode, encode_plain, parse_signed, verify_ed25519
from formation.core.errors import DecodeError
from formation.core.event import EVENT_TYPES, AccountImported, CellRecorded, RootNamed, event_body, parse_event
from formation.core.ids import NetworkId, node_id_of
from formation.core.intent import parse_intent
from formation.core.manifest import Genesis, parse_manifest
from formation.core.model.guest_exec import Frame, Program, parse_start, start_payload
from formation.core.model.guest_exec import FrameDecoder as ProgramDecoder
from formation.core.model.guest_exec import Kind as ProgramKind
from formation.net.dns.cache import read_upstream
from formation.net.dns.index import Names
from formation.net.dns.wire import Responder
from formation.net.dns.zone import Zone
from formation.net.nat import wire as paths
from formation.net.nat.udp_over_stream import take_datagrams
from formation.node.features.guest.attach import AttachRequest
from formation.node.features.state.bulk import FRAME_SIZE_MAX_BYTES, _NotARequest, _write_request
from formation.node.submit import Accepted
from formation.p2p.discovery.mdns_wire import decode_packet, encode_answer, encode_query, peers_in, service_name
from formation.p2p.kad.wire import Kind as Kademlia
from formation.p2p.kad.wire import Message, MessageDecoder, PeerEntry, decode_address, encode_address, encode_message
from formation.p2p.nat.wire import (
    DialAnswer,
    DialRequest,
    HopKind,
    HopMessage,
    Limit,
    PunchKind,
    PunchMessage,
    RelayReservation,
    StopKind,
    StopMessage,
    decode_dial_request,
    decode_dial_response,
    decode_hop,
    decode_punch,
    decode_stop,
    encode_dial_request,
    encode_dial_response,
    encode_hop,
    encode_punch,
    encode_stop,
    observed_in_identify,
)
from formation.p2p.wire.frames import FrameDecoder
from formation.p2p.wire.multiaddrs import decode_multiaddr, encode_multiaddr
from formation.state.cell_proof import follow_links, parse_proof_request, parse_proof_response, prove
from formation.state.checkpoint.transfer import parse_snapshot_chunk, parse_snapshot_head
from formation.state.checkpoint.tree import BUCKET_COUNT, ItemProof, verify_item
from formation.state.consensus.equivocation import parse_equivocation
from formation.state.consensus.finality_proof import epoch_of, parse_final_chain
from formation.state.consensus.handover import parse_freeze, parse_handover
from formation.state.consensus.links import parse_link
from formation.state.consensus.messages import Kind, parse_final, parse_proposal, parse_vote, parse_votes
from formation.state.log.ack import parse_ack
from formation.state.log.block import NO_HASH, Block, SpineRef, parse_block, parse_evidence
from formation.state.log.committee import Committee
from formation.state.log.op import check_plain
from formation.state.log.validate import validate_block
from formation.state.machine.cells.directory import dump_record, load_record, make_record
from formation.state.machine.cells.root_link import RootLink, account_item
from formation.state.proofs.bundles import OpBundle, bucket_values, encode_op_bundle, state_bundle_head, verify_op, verify_state
from formation.state.replica import sync_wire
from formation.state.replica.gossip import unpack_frames
from formation.state.replica.snapshot_join import verify_offer
from formation.vmm.guest.activity import parse_counters
from formation.vmm.guest.agent_wire import NONCE_SIZE_BYTES, AgentDecoder
from tests.fuzz.backup_formats import BACKUP_FORMATS
from tests.fuzz.documents import DOCUMENTS
from tests.fuzz.files import FILES
from tests.fuzz.servers import SERVERS
from tests.fuzz.trees import TREES
from tests.fuzz.wires import WIRES
from tests.wire.state_values import ACCOUNT_ID, COMMITTEE, ENTRY, HLC, LANES, MANIFEST, NETWORK_ID, OFFER, SOURCE, TREE, VALUES

WITH_SEEDS = {**DOCUMENTS, **FILES, **BACKUP_FORMATS, **SERVERS, **TREES, **WIRES}
ROOT = TREE.root()
DNS_ZONE = Zone(Names(founders={}), suffix="zone")
MDNS_SERVICE = service_name(NETWORK_ID)
KAD_TOLD = (PeerEntry(node_id=node_id_of(b"k" * 32), addresses=("/ip4/192.0.2.1/tcp/1", "/dns4/a.example/tcp/2")),)
DIRECT = "/ip4/192.0.2.1/tcp/4700"
CIRCUIT = f"{DIRECT}/p2p/{KAD_TOLD[0].node_id}/p2p-circuit"
LIMIT = Limit(duration_s=3600, size_bytes=1 << 26)


def _all_true(*_: object) -> bool:
    return True


def judge_bytes(data: bytes) -> None:
    """Decode any value and validate it as an operation in a valid block."""
    plain = decode(data, Any, what="op")
    judge_plain(plain)
    check_plain(plain)


def judge_plain(plain: Any, kind: str = "vm") -> None:
    """Validate a plain value as an operation in a valid block."""
    block = Block(
        lane=LANES[0], seq=1, prev=NO_HASH, hlc=HLC, spine_ref=SpineRef(0, NETWORK_ID), deps=(), kind=kind, ops=(plain,)
    )
    payload = encode_plain([block.lane, 1, block.prev, block.hlc, [0, NETWORK_ID], [], kind, [plain]])
    entry = parse_block(cose_of(payload), network_id=NETWORK_ID)
    validate_block(entry, _all_true)


def cose_of(payload: bytes) -> bytes:
    return cbor2.dumps(cbor2.CBORTag(18, [b"\xa1\x01\x27", {}, payload, bytes(64)]))


def judge_whole_block(data: bytes) -> None:
    """Parse a block and validate its operations."""
    validate_block(parse_block(data, network_id=NETWORK_ID), _all_true)


def take_bulk_frame(data: bytes) -> None:
    """Decode a client's bytes as the bulk socket does before it accepts a write."""
    decoder = FrameDecoder(size_max_bytes=FRAME_SIZE_MAX_BYTES)
    for frame in (*decoder.feed(data[: len(data) // 2]), *decoder.feed(data[len(data) // 2 :]), data):
        item = decode(frame, list, what="request")
        for op in item[3] if len(item) > 3 and isinstance(item[3], list) else ():
            try:
                _write_request(0, op)
            except _NotARequest as exc:
                raise DecodeError("not a request") from exc


def take_kad_stream(data: bytes) -> None:
    """Decode a Kademlia stream and encode each message again."""
    for message in MessageDecoder().feed(data):
        encode_message(message)


def take_program_frames(data: bytes) -> None:
    """Decode the exec frames that a node and the CLI exchange."""
    for frame in ProgramDecoder().feed(data):
        if frame.kind is ProgramKind.START:
            parse_start(frame.data)
        frame.encode()


def take_agent_port(data: bytes) -> None:
    """Decode a guest agent's output as the host does."""
    decoder = AgentDecoder(AGENT_NONCE)
    for piece in (data[: len(data) // 2], data[len(data) // 2 :]):
        decoder.feed(piece)


def take_multiaddr(data: bytes) -> None:
    """Decode a multiaddr and encode it again."""
    if (address := decode_multiaddr(data)) is not None:
        encode_multiaddr(address)


def take_hop(data: bytes) -> None:
    """Decode a relay hop message and encode it again."""
    encode_hop(decode_hop(data))


def take_mdns_packet(data: bytes) -> None:
    """Decode an mDNS packet from the LAN."""
    peers_in(decode_packet(data), MDNS_SERVICE, source="192.0.2.1")


def take_dns_packet(data: bytes) -> None:
    """Handle the bytes as a DNS query and as an upstream resolver's answer."""
    Responder(DNS_ZONE, recurses=True).respond(data, is_here=True)
    read_upstream(data, data[12:31])


def check_offer(data: bytes) -> None:
    """Verify a snapshot offer, treating all signatures as valid."""
    offer = sync_wire.decode_response(data, sync_wire.SnapshotOffer)
    assert isinstance(offer, sync_wire.SnapshotOffer)
    ref = verify_offer(offer, founders=COMMITTEE, verify=_all_true, network_id=NETWORK_ID)
    parse_snapshot_head(offer.head, root=ref.root)


def check_proof(data: bytes) -> None:
    """Verify an item proof as a reader does, treating all signatures as valid."""
    answer = parse_proof_response(data)
    committee = follow_links(COMMITTEE, answer.links, verify=_all_true, network_id=NETWORK_ID)
    if answer.checkpoint:
        prove(answer.checkpoint, answer.item, "spine", "", committee=committee, verify=_all_true, network_id=NETWORK_ID)


def keep_record(data: bytes) -> None:
    """Process a cell record as the root's fold and a reader of the root do."""
    event = parse_event(CellRecorded.verb, data)
    assert isinstance(event, CellRecorded)
    load_record(dump_record(make_record(event, None, fence=(1, 0), verify=_all_true)))


def take_import(data: bytes) -> None:
    """Process an account import as the fold does."""
    link = RootLink()
    named = RootNamed(manifest=MANIFEST.to_cbor(), servers=(), links=())
    one = Committee(0, (b"k" * 32,))
    assert link.name_root(b"k" * 32, named, committee=one, own=NetworkId(b"o" * 32), verify=_all_true) == ""
    assert link.root is not None
    link.root = replace(link.root, committee=COMMITTEE)
    link.load(account_item(ACCOUNT_ID), 1)
    event = parse_event(AccountImported.verb, data)
    assert isinstance(event, AccountImported)
    link.read_import(ACCOUNT_ID, event, verify=_all_true)


def take_letter(data: bytes) -> None:
    """Decode a peer's signalling message about tunnel paths."""
    letter = decode(data, paths.SignalMessage)
    told = decode(letter.words, paths.PathInfo)
    for place in told.places:
        paths.decode_endpoint(place)
    if told.meeting is not None:
        paths.read_meeting(told.meeting)


DECODERS: Mapping[str, tuple[Callable[[bytes], Any], tuple[str, ...]]] = {
    "parse_signed": (parse_signed, ("block signed", "ack signed")),
    "parse_block": (judge_whole_block, ("block signed", "large block")),
    "parse_ack": (parse_ack, ("ack signed",)),
    "parse_evidence": (partial(parse_evidence, _all_true, network_id=NETWORK_ID), ("evidence",)),
    "parse_evidence strictly": (partial(parse_evidence, verify_ed25519, network_id=NETWORK_ID), ("evidence",)),
    "judge": (judge_bytes, ("op by node", "op delegated", "op of intent")),
    "parse_proposal": (parse_proposal, ("proposal led", "proposal of handover led")),
    "parse_equivocation": (parse_equivocation, ("equivocation", "equivocation of a leader")),
    "parse_vote notarize": (partial(parse_vote, Kind.NOTARIZE), ("vote notarize signed",)),
    "parse_vote nullify": (partial(parse_vote, Kind.NULLIFY), ("vote nullify signed",)),
    "parse_vote finalize": (partial(parse_vote, Kind.FINALIZE), ("vote finalize signed",)),
    "parse_votes": (parse_votes, ("votes",)),
    "parse_final": (parse_final, ("final",)),
    "parse_freeze": (parse_freeze, ("freeze signed",)),
    "parse_handover": (parse_handover, ("handover",)),
    "parse_link": (parse_link, ("link",)),
    "parse_final_chain": (parse_final_chain, ("final chain", "link")),
    "decode_request": (sync_wire.decode_request, ("hello", "spine pull", "frontier", "pull", "snapshot", "pieces")),
    "parse_snapshot_head": (partial(parse_snapshot_head, root=ROOT), ("snapshot head",)),
    "parse_snapshot_chunk": (parse_snapshot_chunk, ("snapshot chunk",)),
    "verify_item": (lambda data: verify_item(ROOT, "spine", "", decode(data, ItemProof)), ("item proof",)),
    "verify_offer": (check_offer, ("offer",)),
    "verify_state": (partial(verify_state, verify=_all_true), ("state file",)),
    "verify_op": (partial(verify_op, verify=_all_true), ("op file",)),
    "parse_proof_request": (parse_proof_request, ("proof ask",)),
    "parse_proof_response": (check_proof, ("proof answer",)),
    "parse_manifest": (partial(parse_manifest, verify=_all_true), ("file origin",)),
    "cell's record": (keep_record, ("cell record",)),
    "load_record": (lambda data: load_record(decode(data, list)), ("cells item",)),
    "account's import": (take_import, ("import",)),
    "unpack_frames": (unpack_frames, ("gossip",)),
    "parse_intent": (parse_intent, ("intent signed",)),
    "genesis": (lambda data: decode(data, Genesis), ("manifest",)),
    "bulk": (take_bulk_frame, ("op by node", "pull")),
    "accepted": (lambda data: decode(data, Accepted), ("ack",)),
    "program frames": (take_program_frames, ("program frames",)),
    "agent's port": (take_agent_port, ("program frames", "agent answer")),
    "guest's counters": (parse_counters, ("guest counters",)),
    "tunnels' letter": (take_letter, ("letter",)),
    "tunnels' datagrams": (lambda data: list(take_datagrams(bytearray(data))), ("datagrams",)),
    "attach": (lambda data: decode(data, AttachRequest), ("ack",)),
    "kad stream": (take_kad_stream, ("kad message",)),
    "kad address": (decode_address, ("kad address",)),
    "multiaddr": (take_multiaddr, ("circuit address", "kad address")),
    "relay hop": (take_hop, ("hop connect", "hop reserved")),
    "relay stop": (lambda data: encode_stop(decode_stop(data)), ("stop",)),
    "dial request": (lambda data: encode_dial_request(decode_dial_request(data)), ("dial request",)),
    "dial answer": (lambda data: encode_dial_response(decode_dial_response(data)), ("dial answer",)),
    "punch": (lambda data: encode_punch(decode_punch(data)), ("punch",)),
    "identify": (observed_in_identify, ("dial answer", "punch")),
    "mdns": (take_mdns_packet, ("mdns answer", "mdns query")),
    "dns": (take_dns_packet, ("dns question", "mdns answer")),
    **{f"epoch_of {kind.name}": (partial(epoch_of, kind), ("final", "votes", "proposal led")) for kind in Kind},
    **{
        f"decode_answer {kind.__name__}": (partial(lambda kind, data: sync_wire.decode_response(data, kind), kind), (name,))
        for kind, name in (
            (sync_wire.Buckets, "buckets"),
            (sync_wire.SpinePulled, "spined"),
            (sync_wire.Frontier, "lanes"),
            (sync_wire.Pulled, "pulled"),
            (sync_wire.SnapshotOffer, "offer"),
            (sync_wire.PiecesPulled, "pieced"),
        )
    },
    **{f"parse_event {cls.verb}": (partial(parse_event, cls.verb), (cls.verb,)) for cls in EVENT_TYPES},
    **{name: (take, tuple(f"{name} {n}" for n in range(len(seeds)))) for name, (take, seeds) in WITH_SEEDS.items()},
}
"""Name → (decoder, names of the valid or nearly valid seeds in SEEDS)."""

# In a block above 64 KiB, the size of each operation is checked separately.
LARGE_BLOCK = cose_of(
    encode_plain([LANES[0], 1, NO_HASH, HLC, [0, NETWORK_ID], [], "value", [[bytes(40_000)], ["x", None], [bytes(40_000)]]])
)
AGENT_NONCE = b"n" * NONCE_SIZE_BYTES
PROGRAM_FRAMES = b"".join(
    frame.encode()
    for frame in (
        Frame(ProgramKind.START, start_payload(Program(arguments=("ls", "-l"), variables=("A=b",), terminal=(24, 80)))),
        Frame(ProgramKind.DATA, b"typed"),
        Frame(ProgramKind.WORD, b"ready"),
        Frame(ProgramKind.EXIT, b"\0", 3),
    )
)
STATE_FILE = state_bundle_head(MANIFEST, OFFER) + bucket_values((n, TREE.bucket(n)) for n in range(BUCKET_COUNT))
OP_FILE = encode_op_bundle(MANIFEST, [], OpBundle(lane=LANES[0], seq=1, index=1, blocks=(ENTRY.raw,), acks=(), final=b""))
PLACE = paths.WireEndpoint(bytes((203, 0, 113, 1)), 51820)
TOLD = paths.PathInfo("none", (PLACE,), (), paths.SessionOffer("r", PLACE, b"k" * 32), "")
CELL = CellRecorded(manifest=MANIFEST.to_cbor(), servers=(), links=())
ABSENCE = SOURCE.prove("account", account_item(ACCOUNT_ID))
IMPORT = AccountImported(links=OFFER.links, checkpoint=OFFER.proof, item=encode(ABSENCE))
SEEDS = {name: data for name, (_, data) in VALUES.items()} | {
    "large block": LARGE_BLOCK,
    "state file": STATE_FILE,
    "program frames": PROGRAM_FRAMES,
    "agent answer": Frame(ProgramKind.HELLO, AGENT_NONCE).encode() + PROGRAM_FRAMES,
    "guest counters": b" 0: 00000000:0050 00000000:0000 0A \n 1: 0F02000A:0050 0202000A:C350 01 \neth0: 1 2\nIp: 2 64 7\n",
    "op file": OP_FILE,
    "cell record": event_body(CELL),
    "cells item": encode(dump_record(make_record(CELL, None, fence=(1, 0), verify=_all_true))),
    "import": event_body(IMPORT),
    "kad message": encode_message(Message(kind=Kademlia.GET_PROVIDERS, key=b"k" * 34, closer=KAD_TOLD, providers=KAD_TOLD)),
    "kad address": encode_address("/ip6/2001:db8::1/tcp/4700"),
    "mdns answer": encode_answer(MDNS_SERVICE, "random", KAD_TOLD[0].node_id, KAD_TOLD[0].addresses),
    "mdns query": encode_query(MDNS_SERVICE),
    "dns question": bytes.fromhex("000101200001000000000001")
    + b"\1a\4zone"
    + bytes.fromhex("0000010001000029ffff000080000000"),
    "letter": encode(paths.SignalMessage("a", "b", 7, encode(TOLD), b"s" * 16)),
    "datagrams": b"\0\3one\0\5other",
    "circuit address": encode_multiaddr(CIRCUIT),
    "hop connect": encode_hop(HopMessage(kind=HopKind.CONNECT, peer=KAD_TOLD[0].node_id)),
    "hop reserved": encode_hop(
        HopMessage(kind=HopKind.STATUS, status=100, reserved=RelayReservation(expires_s=9, addresses=(CIRCUIT,)), limit=LIMIT)
    ),
    "stop": encode_stop(StopMessage(kind=StopKind.CONNECT, peer=KAD_TOLD[0].node_id, limit=LIMIT)),
    "dial request": encode_dial_request(DialRequest(node_id=KAD_TOLD[0].node_id, addresses=(DIRECT, CIRCUIT))),
    "dial answer": encode_dial_response(DialAnswer(status=100, text="refused", address=DIRECT)),
    "punch": encode_punch(PunchMessage(kind=PunchKind.CONNECT, addresses=(DIRECT,))),
    **{f"{name} {n}": seed for name, (_, seeds) in WITH_SEEDS.items() for n, seed in enumerate(seeds)},
}
CORPUS = tuple(data for _, data in VALUES.values() if len(data) < 4096)


def seeds_of(name: str) -> tuple[bytes, ...]:
    """Return the inputs from which a decoder's mutations start."""
    return tuple(SEEDS[each] for each in DECODERS[name][1])


def refuses(name: str, data: bytes) -> bool:
    """Return whether the decoder raises DecodeError. Any other exception propagates."""
    try:
        DECODERS[name][0](data)
    except DecodeError:
        return True
    return False
