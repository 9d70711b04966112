"""Decoders of network input: HAProxy's statistics, yamux, gossip, probes and signed requests."""

from __future__ import annotations

import io
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl

from google.protobuf.message import DecodeError as ProtobufError
from libp2p.pubsub.pb import rpc_pb2

from formation.client.key_forms import KeyCopy
from formation.client.transport import channels
from formation.client.transport.ssh_address import parse_ssh_address
from formation.compose.mapping.storage.nas import parse_nas_volume
from formation.core.codec import decode, encode
from formation.core.crypto.http_signature import check_signature, parse_signature, sign_request
from formation.core.crypto.key_words import words_of, words_text
from formation.core.crypto.keys import KeyPair, key_text
from formation.core.crypto.node_certificate import make_extension, node_of_extension
from formation.core.crypto.ownership import Ownership
from formation.core.errors import DecodeError, DeniedError, UsageError
from formation.core.event import InvitationRedeemed
from formation.core.ids import public_key_of_account, public_key_of_node
from formation.core.manifest import Founding, Manifest, Predecessor, SuccessorGenesis, TrustedCommittee, Voter, parse_manifest
from formation.core.model.dns_alias import alias_in
from formation.core.model.ingress import publication_in, why_not_published
from formation.core.model.join_token import JoinToken, Member, format_token, parse_token
from formation.core.model.peer_address import parse_peer_addresses
from formation.core.model.vm_networks import Network, invite_device, read_statement
from formation.core.model.workload.docker_names import read_names
from formation.core.model.workload.host.relayed_ports import RelayedPorts
from formation.net.home_address.election import Rank
from formation.net.home_address.election import Report as HomeReport
from formation.net.ingress.challenge_sharing import SharedChallenge
from formation.net.ingress.haproxy.plan import Wanted, server_commands
from formation.net.ingress.haproxy.statistics import parse_statistics
from formation.net.ingress.proxy_header import parse_header
from formation.net.ingress.tunnel import GuestPort, RoutedPort, Visit
from formation.net.nat.probe import Kind, Probe, read_probe, write_probe
from formation.net.nat.wire import PairGrant, PairRequest, StreamRequest
from formation.node.features.apps.port_checks import PortCheck
from formation.node.features.cluster.invitation_api import InvitationRequest
from formation.node.features.cluster.join_wire import JoinRequest, JoinResponse
from formation.node.features.home_address.service import Message as HomeMessage
from formation.node.features.upgrade.authority import Install
from formation.node.features.upgrade.feature import Piece, parse_report
from formation.node.http.event_query import parse_event_query
from formation.p2p.libp2p import yamux
from formation.p2p.libp2p.gossipsub import take_rpcs
from formation.p2p.libp2p.gossipsub_control import bounded_control
from formation.p2p.libp2p.setup import parse_address
from formation.p2p.wire.multiaddrs import parse_circuit
from formation.state.lineage import Question, Report
from formation.vmm.containers.attached.serial_wire import Record, decode_records, encode_records
from formation.vmm.devices.folders.events import take_requests
from tests.fuzz.docker_api import DOCKER_API
from tests.fuzz.documents import Take, refusing, struct_of

KEY = KeyPair(b"f" * 32)
_NOW_S = 1_800_000_000
_PREDECESSOR = Predecessor(ancestors=(b"a" * 32, b"b" * 32), last_height=7, height=9, root=b"r" * 32)
_SUCCESSOR = SuccessorGenesis(1, "home", 5, (Voter("a", KEY.public_key, (f"/p2p/{KEY.node_id}",)),), _PREDECESSOR)
_REPORT = Report(
    manifest=Manifest(_SUCCESSOR, Founding(_SUCCESSOR).sign(KEY).signatures).to_cbor(),
    height=9,
    has_quorum=False,
    is_founding=True,
    announced=(KEY.node_id,),
)


def _take_frames(data: bytes) -> None:
    end = channels.Multiplexer(io.BytesIO(data).read, len)
    end._channels[1] = channels.Channel(1)
    end.receive()


def _text(data: bytes) -> str:
    return data.decode(errors="replace")


def _take_statistics(data: bytes) -> None:
    """Check that a compromised HAProxy cannot get its own text into the node's commands."""
    seen = parse_statistics(data.decode("ascii", errors="replace"))
    _, commands = server_commands(Wanted(), {}, seen)
    assert all(re.fullmatch(r"disable server [a-z0-9]+/[a-z0-9_.]+", command) for command in commands)


def _take_yamux(data: bytes) -> None:
    """Check that the streams get the same data however the input is split, and that all unread bytes are counted."""
    outcomes = []
    for size in (len(data) + 1, 5):
        sent: list[bytes] = []
        channels: list[yamux.Channel] = []
        session = yamux.YamuxSession(is_initiator=False, send=sent.append, on_accept=channels.append)
        channels.append(session.open())
        for at in range(0, len(data), size):
            session.receive(data[at : at + size])
        assert session.unread_size == sum(len(channel.incoming) for channel in channels)
        outcomes.append((sent, [(channel.incoming, channel.is_eof, channel.is_reset) for channel in channels]))
    assert outcomes[0] == outcomes[1]


def _take_gossip(data: bytes) -> None:
    for rpc in take_rpcs(bytearray(data)):
        bounded_control(rpc_pb2.RPC.FromString(rpc).control, {"t"}, len)


def _take_signature(data: bytes) -> None:
    """Parse one header per line. Signatures are treated as valid, so that the later checks are reached."""
    headers = dict(line.partition(": ")[::2] for line in data.decode("latin-1").split("\n"))
    request = parse_signature(headers)
    key = public_key_of_account(request.account_id)
    check_signature(lambda *_: True, request, key=key, method="PUT", target="/", headers=headers, node_id="n", now_s=_NOW_S)


def _take_query(data: bytes) -> None:
    parse_event_query(parse_qsl(_text(data)), now_ms=_NOW_S * 1000, find_node=str, find_account=str)


def _take_statement(data: bytes) -> None:
    key, _, value = data.partition(b"=")
    read_statement(KEY.account_id, _text(key), value)
    read_names(_text(key), value)


def _take_nas_volume(data: bytes) -> object:
    return parse_nas_volume("v", dict(zip(("type", "device", "o"), _text(data).split("|"), strict=False)))


def _take_claim(data: bytes) -> None:
    for read in (alias_in, publication_in, why_not_published):
        read(_text(data))


def _take_address(data: bytes) -> None:
    parse_circuit(_text(data))
    parse_address(_text(data))


_SIGNED = sign_request(
    KEY.sign, method="PUT", target="/", body=b"a", node_id="n", account_id=KEY.account_id, now_s=_NOW_S, nonce="n" * 16
)
_FRAMES = (
    yamux.HEADER.pack(0, yamux.TYPE_DATA, yamux.FLAG_SYN, 1, 3) + b"one",
    yamux.HEADER.pack(0, yamux.TYPE_PING, yamux.FLAG_SYN, 0, 7),
    yamux.HEADER.pack(0, yamux.TYPE_DATA, yamux.FLAG_FIN, 2, 3) + b"two",
    yamux.HEADER.pack(0, yamux.TYPE_WINDOW, yamux.FLAG_RST, 1, 9),
)
_CONTROL: Any = {
    "ihave": [{"topicID": "t", "messageIDs": [b"a"]}],
    "iwant": [{"messageIDs": [b"b"]}],
    "graft": [{"topicID": "t"}],
    "prune": [{"topicID": "t", "backoff": 1}],
}
_RPC = rpc_pb2.RPC(control=_CONTROL).SerializeToString()
_DEVICE = invite_device(Network(KEY.account_id, "a"), "phone", gateway=KEY.node_id, key=KEY, expires_s=_NOW_S)
_STATISTICS = b"# pxname,svname,qcur,qmax,scur,smax,slim,stot,bin,bout,dreq,dresp,ereq,econ,eresp,wretr,wredis,status,dcon,\n"
_STATISTICS += b"".join(
    b"%b,0,0,1,1,,7,0,0,2,0,0,0,0,0,0,UP,3,\n" % row for row in (b"http,FRONTEND", b"h0,a.b.c", b"h0,BACKEND")
)

_TOKEN = JoinToken(
    seed=KEY.seed,
    network_id=bytes(32),
    expires_ms=1,
    is_voter=True,
    account=KEY.public_key,
    network_key=None,
    is_tls=False,
    trusted=TrustedCommittee(1, bytes(32)),
    members=(Member(KEY.public_key, ("/ip4/192.0.2.1/tcp/4700",)),),
)
_JOIN = JoinRequest(
    network_id=bytes(32),
    node_key=KEY.public_key,
    redemption=InvitationRedeemed(invitation=KEY.public_key, name="attic", signature=bytes(64)),
    is_dry_run=True,
)
_UPGRADE_REPORT = b"""{"challenge": "c", "current": {"version": "0.5.0", "digest": ""}, "previous": null, "switched_ms": 0,
"managed_by": "apt", "is_switching": false, "has_quorum": true, "is_level": true, "height": 1, "is_owned": false,
"run": {"id": "b", "state": "failed", "lines": ["a"], "line_count": 1,
"error": {"code": "host", "message": "m", "hint": ""}}}"""
WIRES: Mapping[str, tuple[Take, tuple[bytes, ...]]] = {
    **DOCKER_API,
    "HAProxy's statistics": (refusing(_take_statistics, ValueError), (_STATISTICS,)),
    "shared challenge": (struct_of(SharedChallenge), (encode(SharedChallenge("a.b", "t" * 22 + "." + "k" * 43, ())),)),
    "routed port": (
        struct_of(RoutedPort),
        (encode(RoutedPort("vm-a", 53, "udp", Ownership(account="a", key=bytes(32), signature=bytes(64)))),),
    ),
    "piece of an upgrade": (struct_of(Piece), (encode(Piece(b"permit", 2, b"ab", True)),)),
    "permit for an upgrade": (struct_of(Install), (encode(Install(challenge="c", digest="0" * 64)),)),
    "report of an upgrade": (refusing(parse_report, DecodeError), (_UPGRADE_REPORT,)),
    "visit": (struct_of(Visit), (encode(Visit("vm-a", 53, "udp", None, bytes(4))),)),
    "port check": (
        struct_of(PortCheck),
        (encode(PortCheck(ports=(RelayedPorts(transport="udp", host_port=53, guest_port=53, count=2, address="10.0.0.1"),))),),
    ),
    "home address report": (
        struct_of(HomeMessage),
        (encode(HomeMessage(account="did:key:z6", address="192.168.1.250", report=HomeReport(mac="02:00", rank=Rank()))),),
    ),
    "PROXY header": (refusing(parse_header, ValueError), (b"PROXY TCP4 203.0.113.7 10.0.0.1 4000 443\r\nhello",)),
    "ingress stream": (struct_of(GuestPort), (encode(GuestPort("vm-a", 80)),)),
    "watch requests": (
        refusing(lambda data: list(take_requests(bytearray(data))), DecodeError),
        (b"\1\0\0\0\3" + bytes(19) + b"a/b",),
    ),
    "yamux": (_take_yamux, (b"".join(_FRAMES),)),
    "gossip's control": (refusing(_take_gossip, ProtobufError), (bytes((len(_RPC),)) + _RPC,)),
    "tunnels' probe": (read_probe, (write_probe(Probe(kind=Kind.PING, number=1), b"k"),)),
    "relay's pair": (struct_of(PairRequest), (encode(PairRequest("a")),)),
    "relay's grant": (struct_of(PairGrant), (encode(PairGrant(1, bytes(32), bytes(32))),)),
    "relay's stream": (struct_of(StreamRequest), (encode(StreamRequest(1)),)),
    "lineage question": (struct_of(Question), (encode(Question(is_founding=True)),)),
    "lineage report": (struct_of(Report), (encode(_REPORT),)),
    "successor's manifest": (lambda data: parse_manifest(data, verify=lambda *_: True).to_cbor(), (_REPORT.manifest,)),
    "http signature": (
        refusing(_take_signature, DeniedError, UsageError),
        ("\n".join(f"{name.lower()}: {value}" for name, value in _SIGNED.items()).encode(),),
    ),
    "node's certificate": (
        refusing(lambda data: node_of_extension(data, b"k"), DeniedError),
        (make_extension(KEY.sign, KEY.public_key, b"k"),),
    ),
    "query of events": (
        refusing(_take_query, UsageError),
        (b"topic=vm&level=final&since=10m&follow=0", b"since=2026-01-31T12:00:00Z&node=a", b"since=12"),
    ),
    "network's statement": (
        _take_statement,
        (
            _DEVICE.key.encode() + b"=" + _DEVICE.value,
            f"net/a/in/53-udp/{KEY.account_id}/b=allow".encode(),
            b'net/a/docker={"names": ["A_b"]}',
            f"net/a/with/{KEY.account_id}/b=".encode(),
        ),
    ),
    "claim's words": (_take_claim, (b"dns=192.0.2.1,2001:db8::1", b"to=web:80 tls=443 proxy=2", b"a.example", b"8000")),
    "join token": (refusing(lambda data: parse_token(_text(data)), UsageError), (format_token(_TOKEN).encode(),)),
    "join token's content": (lambda data: decode(data, JoinToken), (encode(_TOKEN),)),
    "saved key": (
        refusing(lambda data: KeyCopy.parse(data, where="file"), UsageError),
        (key_text(KEY).encode(), " ".join((KEY.account_id, *words_of(KEY))).encode(), words_text(KEY, KEY.account_id).encode()),
    ),
    "SSH address": (refusing(lambda data: parse_ssh_address(_text(data)), UsageError), (b"ssh://a@[::1]:22/run/a%20b",)),
    "SSH channel frames": (
        refusing(_take_frames, channels.ProtocolError),
        (b"".join(channels.HEAD.pack(kind, 1, 4) + b"data" for kind in (channels.DATA, channels.CREDIT, channels.CLOSE)),),
    ),
    "serial records": (decode_records, (encode_records(Record.DATA, bytes(70)) + encode_records(Record.BREAK, b"1"),)),
    "NAS volume": (
        refusing(_take_nas_volume, UsageError),
        (b"nfs|:/a|addr=nas,nfsvers=4.1,port=1,ro", b"cifs|//nas/a%20b|user=a,password=b,,c"),
    ),
    "join request": (lambda data: decode(data, JoinRequest), (encode(_JOIN),)),
    "join response": (
        lambda data: decode(data, JoinResponse),
        (encode(JoinResponse(manifest=b"m", members=_TOKEN.members, is_unneeded=False)),),
    ),
    "invitation request": (
        lambda data: decode(data, InvitationRequest),
        (encode(InvitationRequest(key=KEY.public_key, voter=KEY.node_id)),),
    ),
    "bootstrap address": (
        refusing(lambda data: parse_peer_addresses([_text(data)], what="x"), UsageError),
        (f"/ip4/192.0.2.1/tcp/1/p2p/{KEY.node_id}".encode(),),
    ),
    "node's id": (refusing(lambda data: public_key_of_node(_text(data)), UsageError), (KEY.node_id.encode(),)),
    "address in words": (
        refusing(_take_address, UsageError),
        (b"/dns4/a.example/tcp/1", f"/ip6/::1/tcp/1/p2p/{KEY.node_id}/p2p-circuit".encode()),
    ),
}
"""Name → (decoder, valid inputs)."""
