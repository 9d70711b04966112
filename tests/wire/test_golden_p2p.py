"""Golden bytes of node-to-node messages outside the state layer. A change here is a protocol change."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from formation.core.codec import decode, encode
from formation.core.crypto.owner_key import OwnerKey
from formation.core.crypto.ownership import Ownership
from formation.core.errors import ConflictError
from formation.core.event import InvitationRedeemed
from formation.core.event.copies import Receipt
from formation.core.files.space import Space
from formation.core.manifest import TrustedCommittee
from formation.core.model.copies import PointRef
from formation.core.model.join_token import JoinToken, Member
from formation.core.model.secret import Secret, Secrets, encode_secrets
from formation.core.model.workload.runs import RunLogChunk
from formation.core.model.workload.use import VmUse
from formation.net.home_address.election import Rank
from formation.net.home_address.election import Report as HomeReport
from formation.net.ingress.challenge_sharing import SharedChallenge
from formation.net.ingress.tunnel import GuestPort
from formation.net.nat.wire import (
    KnownRelay,
    PairGrant,
    PairRequest,
    PathInfo,
    SessionOffer,
    SignalMessage,
    StreamRequest,
    WireEndpoint,
)
from formation.net.rotation.wire import Drain, Drained, Rotation, Watch
from formation.node.features.apps.routing import RoutingRequest, RoutingResponse
from formation.node.features.cluster.join_wire import JoinRequest, JoinResponse
from formation.node.features.guest.attach import AttachRequest, RunLogRequest, TimedRequest
from formation.node.features.home_address.service import Message as HomeMessage
from formation.node.features.images.relay import WorkRequest
from formation.node.features.upgrade.authority import Install, Undo
from formation.node.features.upgrade.feature import Piece
from formation.node.features.vms.migrate import MigratePermit
from formation.node.features.volumes.disks import DiskPermit
from formation.node.features.workflows.api import ProgressRequest
from formation.node.owner.entries import Entry as OwnerEntry
from formation.node.owner.settings import Exchange
from formation.node.proxy.forward import ForwardedRequest, ForwardedResponse
from formation.node.queries.probes.dial_back import DialBackRequest, DialBackResponse, Outcome
from formation.node.queries.probes.topology import Link, Paths
from formation.node.submit import Accepted
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.state.lineage import Question, Report
from formation.vmm.copies.keys import KeyRequest
from formation.vmm.copies.objects.wire import HoldRequest, HoldUpdate, Open
from formation.vmm.disks.catalog import DiskReceipt
from formation.vmm.disks.retained import DiskSet
from formation.vmm.migration.wire import Channel, GuestCheck, Offer, PlacementRef, Seed, TransferDone
from formation.vmm.service.conditions import Condition
from formation.vmm.service.use import UseReport
from tests.wire.cddl import is_valid_for

TEXT = (Path(__file__).parents[2] / "schemas" / "p2p.cddl").read_text()
ACCEPTED = Accepted(object_id="vm-" + "a" * 16, trace_id="0123456789abcdef", lane="ab" * 42, seq=7)
ATTACH = AttachRequest("console", 0, True, b"permit")
PLACE = WireEndpoint(bytes((203, 0, 113, 1)), 51820)
FAILURE = encode(["conflict", "it exists", "choose another name"])
REDEMPTION = InvitationRedeemed(invitation=b"i" * 32, name="a", signature=b"s" * 64)
MEMBER, MEMBER_HEX = Member(b"m" * 32, ("/dns/a/tcp/1",)), f"825820{'6d' * 32}816c{b'/dns/a/tcp/1'.hex()}"
TOKEN = JoinToken(
    seed=b"s" * 32,
    network_id=b"n" * 32,
    expires_ms=7,
    is_voter=True,
    account=None,
    network_key=b"k" * 32,
    is_tls=False,
    trusted=TrustedCommittee(2, b"c" * 32),
    members=(MEMBER,),
)
GOLDEN = {
    "accepted": (
        encode(ACCEPTED),
        "84" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "70" + b"0123456789abcdef".hex() + "7854" + (b"ab" * 42).hex() + "07",
    ),
    "attach_request": (encode(ATTACH), "84" + "67" + b"console".hex() + "00" + "f5" + "46" + b"permit".hex()),
    "timed_request": (
        encode(TimedRequest("logs", 9, False, b"", 1000, True)),
        "86" + "64" + b"logs".hex() + "09f440" + "1903e8f5",
    ),
    "owner_key": (encode(OwnerKey(text="k", is_saved=True)), "82" + "616b" + "f5"),
    "run_log_request": (encode(RunLogRequest(2, 9, b"")), "83020940"),
    "run_log_chunk": (encode(RunLogChunk(offset=9, data=b"")), "a264" + b"data".hex() + "4066" + b"offset".hex() + "09"),
    "guest_port": (encode(GuestPort("vm-" + "a" * 16, 80)), "82" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "1850"),
    "upgrade_piece": (encode(Piece(b"permit", 2, b"ab", True)), "84" + "46" + b"permit".hex() + "02" + "426162" + "f5"),
    "upgrade_install": (
        encode(Install(challenge="c", digest="0" * 64)),
        "a266" + b"digest".hex() + "7840" + "30" * 64 + "69" + b"challenge".hex() + "6163",
    ),
    "upgrade_undo": (encode(Undo(challenge="c")), "a169" + b"challenge".hex() + "6163"),
    "api_request": (
        encode(ForwardedRequest("GET", "/v1/status", "", b"permit")),
        "84" + "63" + b"GET".hex() + "6a" + b"/v1/status".hex() + "60" + "46" + b"permit".hex(),
    ),
    "api_answer": (encode(ForwardedResponse(200, "text/plain")), "82" + "18c8" + "6a" + b"text/plain".hex()),
    "work_request": (
        encode(WorkRequest("pull", {"image": "web"}, b"permit")),
        "83" + "64" + b"pull".hex() + "a1" + "65" + b"image".hex() + "63" + b"web".hex() + "46" + b"permit".hex(),
    ),
    "migrate_offer": (
        encode(Offer(PlacementRef("vm-" + "a" * 16, 7, 2), 3, "qemu/tcg", "ab" * 32)),
        "84"
        + ("83" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "07" + "02" + "03" + "68" + b"qemu/tcg".hex())
        + ("7840" + b"ab".hex() * 32),
    ),
    "vm_secrets": (
        encode_secrets(Secrets(account="did:key:z", salt=b"s" * 32, secrets=(Secret("PW", b"1", True),))),
        "83" + "69" + b"did:key:z".hex() + "5820" + "73" * 32 + "81" + "83" + "62" + b"PW".hex() + "41" + "31" + "f5",
    ),
    "secrets_request": (
        encode(["vm-" + "a" * 16, "sha256:" + "0" * 64]),
        "82" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "7847" + b"sha256:".hex() + "30" * 64,
    ),
    "secrets_copy": (encode(["vm-" + "a" * 16, b"12"]), "82" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "42" + "3132"),
    "owner_exchange": (
        encode(
            Exchange(
                ownership=Ownership(account="a", key=bytes(32), signature=bytes(64)), entries=(OwnerEntry("k", "n", 1, b"1"),)
            )
        ),
        f"a267{b'entries'.hex()}8184616b616e01413169{b'ownership'.hex()}"
        f"a363{b'key'.hex()}5820{'00' * 32}67{b'account'.hex()}616169{b'signature'.hex()}5840{'00' * 64}",
    ),
    "key_request": (encode(KeyRequest("s", "v", b"12")), "83" + "6173" + "6176" + "42" + "3132"),
    "migrate_wish": (
        encode(MigratePermit(from_node="a", to_node="")),
        "a2" + "67" + b"to_node".hex() + "60" + "69" + b"from_node".hex() + "61" + b"a".hex(),
    ),
    "disk_permit": (encode(DiskPermit(node="a")), "a1" + "64" + b"node".hex() + "61" + b"a".hex()),
    "disk_sets": (
        encode(
            [
                DiskSet(
                    id="",
                    vm_id="",
                    name="",
                    owner="",
                    fence=(1, 2),
                    reason="",
                    disks=("r",),
                    snapshots=(),
                    size_bytes=3,
                    written_ms=4,
                )
            ]
        ),
        "81aa62696460646e616d6560656469736b738161726566656e6365820102656f776e65726065766d5f69646066726561736f"
        "6e6069736e617073686f7473806a73697a655f6279746573036a7772697474656e5f6d7304",
    ),
    "rotation_watch": (encode(Watch(True)), "81" + "f5"),
    "rotation": (
        encode(Rotation(("a",), (Drain("b", 7, True),), ("c",))),
        f"a367{b'serving'.hex()}816161" + f"67{b'started'.hex()}816163" + f"68{b'draining'.hex()}8183616207f5",
    ),
    "shared_challenge": (
        encode(SharedChallenge("a.b", "t" * 22 + "." + "k" * 43, ())),
        "83" + "63612e62" + "7842" + "74" * 22 + "2e" + "6b" * 43 + "80",
    ),
    "progress_request": (encode(ProgressRequest(b"p", "a")), "82" + "4170" + "6161"),
    "home_message": (
        encode(HomeMessage(account="a", address="10.0.0.9", report=HomeReport(mac="02:05", rank=Rank(), is_holding=True))),
        "a3667265706f7274a4636d61636530323a30356472616e6ba56869735f7769726564f56a69735f61745f686f6d65f56a69735f73746179696e67f5"
        "6f6f70656e5f706f72745f636f756e7400706c6f63616c5f706f72745f636f756e7400686f62737461636c65606a69735f686f6c64696e67f5"
        "676163636f756e74616167616464726573736831302e302e302e39",
    ),
    "routing_request": (encode(RoutingRequest("a")), "81" + "6161"),
    "routing_response": (encode(RoutingResponse(True)), "81" + "f5"),
    "rotation_drain": (encode(Drain("b", 7, False)), "83" + "6162" + "07" + "f4"),
    "rotation_drained": (encode(Drained(7)), "81" + "07"),
    "objects_open": (encode(Open("vm-" + "a" * 16, True, b"p")), "83" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "f5" + "4170"),
    "use_report": (
        encode(UseReport({"b": VmUse(cpu_percent=1, memory_bytes=2)})),
        "81a16162a3" + "656469736b7380" + "6b6370755f70657263656e7401" + "6c6d656d6f72795f627974657302",
    ),
    "node_condition": (
        encode(Condition(Space.FULL, ("b",), True, 128, {"c": "d"})),
        "85" + "01" + "81" + "6162" + "f5" + "1880" + "a161636164",
    ),
    "dial_back_request": (encode(DialBackRequest((7,), (80,))), f"a265{b'ports'.hex()}8118506a{b'peer_ports'.hex()}8107"),
    "dial_back_response": (encode(DialBackResponse("::", (Outcome.SILENT,))), "82" + "623a3a" + "8102"),
    "node_paths": (encode(Paths((Link("b", "::", True, "r"),), True)), "86" + "8184" + "6162623a3af56172" + "f5f4f4f4f4"),
    "hold_request": (
        encode(HoldRequest("vm-" + "a" * 16, b"r" * 32, 7, False, (b"h" * 32,))),
        "85" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "5820" + "72" * 32 + "07" + "f4" + "81" + "5820" + "68" * 32,
    ),
    "hold_update": (
        encode(HoldUpdate(1, 2, Receipt("n", True, b"s" * 64))),
        "83" + "0102" + "83" + "616e" + "f5" + "5840" + "73" * 64,
    ),
    "migrate_whole": (encode(TransferDone(600, 64)), "82" + "190258" + "1840"),
    "disk_receipt": (
        encode(DiskReceipt(fence=(7, 2), point=PointRef("s", 3), disks=("root",))),
        "a365" + b"disks".hex() + "8164" + b"root".hex() + "65" + b"fence".hex() + "82070265" + b"point".hex() + "82617303",
    ),
    "migrate_check": (encode(GuestCheck(PlacementRef("vm", 7, 2), "qemu", b"{}")), "838362766d07026471656d75427b7d"),
    "migrate_seed": (encode(Seed(7)), "8107"),
    "migrate_channel": (encode(Channel(b"t" * 16, "memory")), "82" + "50" + (b"t" * 16).hex() + "66" + b"memory".hex()),
    "hold": (encode(PlacementRef("vm-" + "a" * 16, 7, 2)), "83" + "73" + b"vm-aaaaaaaaaaaaaaaa".hex() + "07" + "02"),
    "letter": (
        encode(SignalMessage("a", "b", 7, b"words", b"s" * 16)),
        "85" + "61" + b"a".hex() + "61" + b"b".hex() + "07" + "45" + b"words".hex() + "50" + "73" * 16,
    ),
    "told": (
        encode(PathInfo("none", (PLACE,), (KnownRelay("r", 12),), SessionOffer("r", PLACE, b"k" * 32), "")),
        "85" + "64" + b"none".hex() + "8182" + "44cb007101" + "19ca6c"
        "8182" + "61" + b"r".hex() + "0c"
        "83" + "61" + b"r".hex() + "82" + "44cb007101" + "19ca6c" + "5820" + "6b" * 32 + "60",
    ),
    "pair_ask": (encode(PairRequest("b")), "81" + "61" + b"b".hex()),
    "pair_grant": (encode(PairGrant(52000, b"k" * 32, b"p" * 32)), "83" + "19cb20" + "5820" + "6b" * 32 + "5820" + "70" * 32),
    "relay_stream_ask": (encode(StreamRequest(52000)), "81" + "19cb20"),
    "lineage_question": (encode(Question(is_founding=True)), "81" + "f5"),
    "lineage_report": (
        encode(Report(manifest=b"m", height=7, has_quorum=False, is_founding=True, announced=("b",))),
        "85" + "416d" + "07" + "f4" + "f5" + "81" + "6162",
    ),
    "join_request": (
        encode(JoinRequest(network_id=b"n" * 32, node_key=b"k" * 32, redemption=REDEMPTION, is_dry_run=True)),
        f"845820{'6e' * 32}5820{'6b' * 32}a364{b'name'.hex()}616169{b'signature'.hex()}5840{'73' * 64}"
        f"6a{b'invitation'.hex()}5820{'69' * 32}f5",
    ),
    "join_response": (encode(JoinResponse(manifest=b"m", members=(MEMBER,), is_unneeded=False)), f"83416d81{MEMBER_HEX}f4"),
    "join_token": (
        encode(TOKEN),
        f"895820{'73' * 32}5820{'6e' * 32}07f5f65820{'6b' * 32}f482025820{'63' * 32}81{MEMBER_HEX}",
    ),
    "failure": (
        FAILURE,
        "83" + "68" + b"conflict".hex() + "69" + b"it exists".hex() + "73" + b"choose another name".hex(),
    ),
}


@pytest.mark.parametrize("rule", GOLDEN)
def test_encoding_matches_the_golden_bytes_and_the_schema(rule: str) -> None:
    data, golden = GOLDEN[rule]
    assert data.hex() == golden
    assert is_valid_for(TEXT, rule, data)


@pytest.mark.parametrize("rule", GOLDEN)
def test_schema_rejects_an_extra_item(rule: str) -> None:
    value = decode(GOLDEN[rule][0], object)
    longer = encode({**value, "more": 1} if isinstance(value, dict) else [*value, "more"])  # type: ignore[misc] # an array
    assert not is_valid_for(TEXT, rule, longer)


def test_response_is_framed_as_status_length_and_payload() -> None:
    assert encode_response(b"xyz").hex() == "00" + "00000003" + b"xyz".hex()
    error = ConflictError("it exists", hint="choose another name")
    assert encode_error(error).hex() == "01" + f"{len(FAILURE):08x}" + FAILURE.hex()


def test_the_schemas_describe_every_protocol() -> None:
    root = Path(__file__).parents[2]
    sources = "".join(path.read_text() for path in root.glob("formation/**/*.py"))
    schemas = "".join(path.read_text() for path in root.glob("schemas/*.cddl"))
    protocols = set(re.findall(r'"(/formation/[a-z-]+/)[0-9]+"', sources))
    assert "/formation/join/" in protocols
    assert {name for name in protocols if name not in schemas} == set()
