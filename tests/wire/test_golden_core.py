"""Golden bytes of formation.core. Changing any of them breaks compatibility with existing clusters.

The key is TEST 1 of RFC 8032. Ed25519 signatures are deterministic, so they are golden too.
"""

from __future__ import annotations

import pytest

from formation.core.codec import (
    Context,
    decode,
    encode,
    is_signature_valid,
    parse_signed,
    sha256,
    sign_value,
    signed_bytes,
    verify_ed25519,
)
from formation.core.crypto.keys import KeyPair
from formation.core.event import VmRequested, event_body, parse_event
from formation.core.ids import NetworkId, trace_id_of, vm_id_of
from formation.core.intent import Intent, is_intent_signature_valid, parse_intent, sign_intent
from formation.core.manifest import Genesis, Predecessor, SuccessorGenesis, Voter, found_network
from formation.core.spec import Desired, PortMap

KEY = KeyPair(bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60"))
NETWORK = NetworkId(b"\x11" * 32)

REQUEST = VmRequested(
    name="web",
    image="sha256:" + "ab" * 32,
    image_name="hello",
    vcpus=2,
    memory_mib=512,
    disk_gib=3,
    publish=(PortMap(80, "tcp", 8080),),
    env={"B": "2", "AA": "1"},
    desired=Desired.RUNNING,
    generation=7,
)
# A map of 26 entries, with keys sorted by length first: env, gpus, name, image, vcpus, desired, publish, disk_gib, …
REQUEST_HEX = (
    "b81a63656e76a26142613262414161316467707573a0646e616d65637765626561706172746065696d616765784773686132"
    "35363a6162616261626162616261626162616261626162616261626162616261626162616261626162616261626162616261"
    "626162616261626162616261626162616265766370757302666578706f736580666865616c7468f666736861726573806673"
    "6f75726365606673707265616460676370755f70696ef467646573697265646772756e6e696e67677075626c697368818318"
    "5063746370191f90677265706c696361006772657175697265a067726573746172746a6f6e2d6661696c757265677363616c"
    "696e67f667736563726574736067766f6c756d657380686469736b5f67696203686e6574776f726b73816764656661756c74"
    "6a6661696c6f7665725f7319012c6a67656e65726174696f6e076a696d6167655f6e616d656568656c6c6f6a6d656d6f7279"
    "5f6d6962190200"
)

INTENT = Intent(
    account=KEY.public_key,
    verb="vm.requested",
    object_id="",
    body=event_body(REQUEST),
    nonce=bytes(range(16)),
    created_ms=1_780_000_000_000,
    expires_ms=1_780_000_600_000,
    key=KEY.public_key,
)
# An array of eight: account, verb, object, body, nonce, created, expires, key.
INTENT_HEX = (
    "885820d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a6c766d2e7265717565737465646059"
    "0165b81a63656e76a26142613262414161316467707573a0646e616d65637765626561706172746065696d61676578477368"
    "613235363a616261626162616261626162616261626162616261626162616261626162616261626162616261626162616261"
    "6261626162616261626162616261626162616265766370757302666578706f736580666865616c7468f66673686172657380"
    "66736f75726365606673707265616460676370755f70696ef467646573697265646772756e6e696e67677075626c69736881"
    "83185063746370191f90677265706c696361006772657175697265a067726573746172746a6f6e2d6661696c757265677363"
    "616c696e67f667736563726574736067766f6c756d657380686469736b5f67696203686e6574776f726b7381676465666175"
    "6c746a6661696c6f7665725f7319012c6a67656e65726174696f6e076a696d6167655f6e616d656568656c6c6f6a6d656d6f"
    "72795f6d696219020050000102030405060708090a0b0c0d0e0f1b0000019e704488001b0000019e704dafc05820d75a9801"
    "82b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"
)
INTENT_DIGEST_HEX = "75b8c2872b4fed8d348527c3d7d0bd05d1932fa61a2e47ddb9d5527ea34b44d9"
# The account's signature covers INTENT_HEX in the context of NETWORK.
SIGNED_INTENT_HEX = (
    "d28443a10127a05901de885820d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a6c766d2e72"
    "657175657374656460590165b81a63656e76a26142613262414161316467707573a0646e616d656377656265617061727460"
    "65696d61676578477368613235363a6162616261626162616261626162616261626162616261626162616261626162616261"
    "626162616261626162616261626162616261626162616261626162616265766370757302666578706f736580666865616c74"
    "68f6667368617265738066736f75726365606673707265616460676370755f70696ef467646573697265646772756e6e696e"
    "67677075626c6973688183185063746370191f90677265706c696361006772657175697265a067726573746172746a6f6e2d"
    "6661696c757265677363616c696e67f667736563726574736067766f6c756d657380686469736b5f67696203686e6574776f"
    "726b73816764656661756c746a6661696c6f7665725f7319012c6a67656e65726174696f6e076a696d6167655f6e616d6565"
    "68656c6c6f6a6d656d6f72795f6d696219020050000102030405060708090a0b0c0d0e0f1b0000019e704488001b0000019e"
    "704dafc05820d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a5840de159493cd43c6910bd1"
    "e90daf10f421d27a4627e916e9ab39bd50fb72967f5c480efbec8f7377921240c2a9b72584ea1aea88a1ba0100d639ade2b5"
    "17b30f0b"
)

GENESIS = Genesis(
    1, "home", 1_780_000_000_000, (Voter("ada", KEY.public_key, ("/ip4/192.0.2.1/tcp/4700", "/ip6/::1/tcp/4700")),)
)
# An array of four: format, name, founded_ms, voters; each voter an array of three.
GENESIS_HEX = (
    "840164686f6d651b0000019e704488008183636164615820d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af02"
    "1a68f707511a82772f6970342f3139322e302e322e312f7463702f34373030712f6970362f3a3a312f7463702f34373030"
)
NETWORK_ID_HEX = "21df60c62d1693e072ed1d092de6e76eb55e9261dfbc441c5580e0b9df596506"
FOUNDER_SIGNATURE_HEX = (
    "dac6aa56d9bebdd32916f0046db77ef2e48fea8633ea26f40c0f83053dbe070194452998bf0147ad8a673e9d6a7db8b263c2"
    "2db5f91051818ca996c4ad96ff01"
)

# Tag 18, [protected {1: -8}, {}, payload, signature]; without and with an epoch.
COSE_HEX = (
    "d28443a10127a041a05840755e3e74adf63329e6bf30efb4c91f0b9c6622fff1b39c517ece39b489b6b7099d274785d5010a"
    "0cb76c6aa119eacf16277bc0bee93e37498b9453eac0ea5d0a"
)
COSE_EPOCH_HEX = (
    "d28443a10127a041a058402eaec4b04069500aa84e2ffcc5d7abac30ba5d475aa42e3a35d885fa92d5cababf4298691ea636"
    "da77bb6473623651e3dd0b445b8365294927e571add0812b0a"
)
# ["Signature1", protected, ["ack", network id, 5] as bytes, payload]
SIG_STRUCTURE_HEX = (
    "846a5369676e61747572653143a101275828836361636b582011111111111111111111111111111111111111111111111111111111111111110541a0"
)


def test_vm_requested() -> None:
    assert event_body(REQUEST).hex() == REQUEST_HEX
    assert parse_event("vm.requested", bytes.fromhex(REQUEST_HEX)) == REQUEST


def test_intent() -> None:
    assert encode(INTENT).hex() == INTENT_HEX
    assert decode(bytes.fromhex(INTENT_HEX), Intent) == INTENT
    assert sha256(bytes.fromhex(INTENT_HEX)).hex() == INTENT_DIGEST_HEX


def test_signed_intent() -> None:
    """The signature verifies, and the VM id and trace id derive from the digest."""
    assert sign_intent(KEY.sign, INTENT, network_id=NETWORK).signed.raw.hex() == SIGNED_INTENT_HEX
    signed_intent = parse_intent(bytes.fromhex(SIGNED_INTENT_HEX))
    assert signed_intent.intent == INTENT
    assert is_intent_signature_valid(verify_ed25519, signed_intent, network_id=NETWORK)
    assert vm_id_of(signed_intent.digest) == "vm-ow4mfbzlj7wy2nef"
    assert trace_id_of(signed_intent.digest) == "75b8c2872b4fed8d"
    assert signed_intent.account_id == "did:key:z6MktwupdmLXVVqTzCw4i46r4uGyosGXRnR3XjN4Zq7oMMsw"


def test_genesis() -> None:
    """The hash of the genesis is the cluster id."""
    assert encode(GENESIS).hex() == GENESIS_HEX
    assert decode(bytes.fromhex(GENESIS_HEX), Genesis) == GENESIS
    manifest = found_network("home", voters=[("ada", KEY, GENESIS.voters[0].addresses)], founded_ms=GENESIS.founded_ms)
    assert manifest.network_id.hex() == NETWORK_ID_HEX
    assert manifest.signatures[0].signature.hex() == FOUNDER_SIGNATURE_HEX
    assert manifest.voters[0].node_id == "12D3KooWQK1wnefoLrcVHbbnf5tLzbopUd3K3bFAoJpA7YJgL5pV"


def test_successor_genesis() -> None:
    """The predecessor is a fifth element."""
    before = Predecessor(ancestors=(b"a" * 32,), last_height=7, height=9, root=b"r" * 32)
    genesis = SuccessorGenesis(GENESIS.format, GENESIS.name, GENESIS.founded_ms, GENESIS.voters, before)
    assert encode(genesis).hex() == "85" + GENESIS_HEX[2:] + "84" + "815820" + "61" * 32 + "07" + "09" + "5820" + "72" * 32


@pytest.mark.parametrize(("context", "epoch", "golden"), [(Context.INTENT, None, COSE_HEX), (Context.ACK, 5, COSE_EPOCH_HEX)])
def test_cose_sign1(context: Context, epoch: int | None, golden: str) -> None:
    assert sign_value(KEY.sign, context, network_id=NETWORK, payload=b"\xa0", epoch=epoch).raw.hex() == golden
    signed = parse_signed(bytes.fromhex(golden))
    assert signed.payload == b"\xa0"
    assert is_signature_valid(verify_ed25519, KEY.public_key, signed, context, network_id=NETWORK, epoch=epoch)


def test_sig_structure() -> None:
    assert signed_bytes(Context.ACK, network_id=NETWORK, payload=b"\xa0", epoch=5).hex() == SIG_STRUCTURE_HEX


def test_context_names() -> None:
    """Signatures cover these names, so they must never change."""
    assert [context.value for context in Context] == [
        "block",
        "ack",
        "proposal",
        "notarize",
        "nullify",
        "finalize",
        "freeze",
        "intent",
        "manifest",
        "invitation",
        "receipt",
        "ownership",
    ]
