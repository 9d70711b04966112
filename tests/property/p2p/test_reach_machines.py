"""Property tests of the reachability code: codecs, relay limits and the reachability verdict."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError
from formation.core.ids import NodeId
from formation.p2p.limits.rate import WINDOW_S, Rate
from formation.p2p.nat.reachability import DialBack, Reach, Sighting, assess_reachability, overall
from formation.p2p.nat.reservations import CircuitEnds, RelayLimits, ReservationTable
from formation.p2p.nat.wire import (
    DialAnswer,
    DialRequest,
    HopKind,
    HopMessage,
    Limit,
    PunchKind,
    PunchMessage,
    RelayReservation,
    Status,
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
from formation.p2p.wire.multiaddrs import decode_multiaddr, encode_multiaddr
from formation.p2p.wire.protobuf import decode_fields, decode_varint, encode_fields, encode_varint

pytestmark = pytest.mark.slow

IDS = [KeyPair(bytes((n,)) * 32).node_id for n in range(12)]
ips = st.ip_addresses().filter(lambda ip: not (ip.is_unspecified or ip.is_multicast or getattr(ip, "ipv4_mapped", None)))
direct = st.builds(lambda ip, port: f"/ip{ip.version}/{ip}/tcp/{port}", ips, st.integers(1, 65535))
node_ids = st.sampled_from(IDS)
addresses = st.one_of(direct, st.builds(lambda a, n: f"{a}/p2p/{n}/p2p-circuit", direct, node_ids))
some_addresses = st.lists(addresses, max_size=8).map(tuple)
limits = st.builds(Limit, duration_s=st.integers(0, 2**32 - 1), size_bytes=st.integers(0, 2**64 - 1))
DECODERS: list[Callable[[bytes], Any]] = [
    decode_hop, decode_stop, decode_dial_request, decode_dial_response, decode_punch, decode_fields, observed_in_identify,
]  # fmt: skip


@given(st.integers(0, 2**64 - 1), st.binary(max_size=3))
def test_varints_round_trip(value: int, behind: bytes) -> None:
    encoded = encode_varint(value)
    assert decode_varint(encoded + behind) == (value, len(encoded))


@given(addresses)
def test_multiaddrs_round_trip(address: str) -> None:
    assert decode_multiaddr(encode_multiaddr(address)) == address


@given(node_ids, st.none() | limits, st.builds(RelayReservation, expires_s=st.integers(0, 2**63), addresses=some_addresses))
def test_relay_messages_round_trip(peer: NodeId, limit: Limit | None, reserved: RelayReservation) -> None:
    for hop in (
        HopMessage(kind=HopKind.RESERVE),
        HopMessage(kind=HopKind.CONNECT, peer=peer),
        HopMessage(kind=HopKind.STATUS, status=Status.OK, reserved=reserved, limit=limit),
    ):
        assert decode_hop(encode_hop(hop)) == hop
    stop = StopMessage(kind=StopKind.CONNECT, peer=peer, limit=limit)
    assert decode_stop(encode_stop(stop)) == stop


@given(node_ids, some_addresses, st.text(max_size=20).filter(str.isprintable))
def test_dial_and_punch_messages_round_trip(peer: NodeId, several: tuple[str, ...], text: str) -> None:
    request = DialRequest(node_id=peer, addresses=several)
    assert decode_dial_request(encode_dial_request(request)) == request
    answer = DialAnswer(status=100, text=text, address=several[0] if several else "")
    assert decode_dial_response(encode_dial_response(answer)) == answer
    punch = PunchMessage(kind=PunchKind.CONNECT, addresses=several)
    assert decode_punch(encode_punch(punch)) == punch


@given(st.binary(max_size=300), st.sampled_from(DECODERS))
def test_random_bytes_raise_only_decode_error(data: bytes, decode: Callable[[bytes], Any]) -> None:
    try:
        decode(data)
    except DecodeError:
        pass


@given(node_ids, some_addresses, st.data())
def test_message_with_a_changed_byte_raises_only_decode_error(peer: NodeId, several: tuple[str, ...], data: Any) -> None:
    """Nearly valid input reaches deeper into the decoder than random bytes."""
    whole = bytearray(encode_dial_request(DialRequest(node_id=peer, addresses=several)))
    whole[data.draw(st.integers(0, len(whole) - 1))] = data.draw(st.integers(0, 255))
    try:
        decode_dial_request(bytes(whole))
    except DecodeError:
        pass


def test_too_many_fields_are_rejected() -> None:
    with pytest.raises(DecodeError, match="more than"):
        decode_fields(encode_fields([(1, 0)] * 1000))


small = RelayLimits(
    reservation_count_max=4, reservations_per_group_max=2, reservation_ttl_s=50, circuit_count_max=4, circuits_per_peer_max=2,
    circuits_per_group_max=2, connects_per_minute_max=5, connects_per_minute_total_max=8,
)  # fmt: skip
steps = st.lists(
    st.one_of(
        st.tuples(st.just("reserve"), node_ids, st.sampled_from("abc"), st.booleans()),
        st.tuples(st.just("open"), node_ids, node_ids, st.sampled_from("abc")),
        st.tuples(st.just("close"), st.none(), st.none(), st.none()),
        st.tuples(st.just("release"), node_ids, st.none(), st.none()),
        st.tuples(st.just("wait"), st.floats(0, 40), st.none(), st.none()),
    ),
    max_size=60,
)


@given(steps)
def test_relay_never_exceeds_its_limits(several: list[tuple[Any, ...]]) -> None:
    book, now_s = ReservationTable(small), 0.0
    open_circuits: list[CircuitEnds] = []
    untrusted: dict[NodeId, tuple[str, float]] = {}
    for what, one, other, flag in several:
        if what == "wait":
            now_s += one
        elif what == "reserve":
            if book.reserve(one, other, is_favoured=flag, now_s=now_s) is Status.OK:
                untrusted.pop(one, None)
                if not flag:
                    untrusted[one] = (other, now_s + small.reservation_ttl_s)
        elif what == "release":
            book.release(one)
            untrusted.pop(one, None)
        elif what == "open":
            ends = CircuitEnds(source=one, source_group=flag, target=other, is_favoured=one in IDS[:4] and other in IDS[:4])
            if book.open(ends, now_s=now_s) is Status.OK:
                assert one != other
                assert book.has_reservation(other, now_s=now_s)
                open_circuits.append(ends)
        elif open_circuits:
            book.close(open_circuits.pop())
        living = [group for group, until_s in untrusted.values() if until_s > now_s]
        assert len(living) <= small.reservation_count_max
        assert all(living.count(group) <= small.reservations_per_group_max for group in living)
        assert book.circuit_count == len(open_circuits)
        for favoured in (True, False):
            counted = [ends for ends in open_circuits if ends.is_favoured is favoured]
            assert len(counted) <= small.circuit_count_max
            for node_id in IDS:
                assert sum(node_id in (ends.source, ends.target) for ends in counted) <= small.circuits_per_peer_max
        for group in "abc":
            from_group = [ends for ends in open_circuits if ends.source_group == group and not ends.is_favoured]
            assert len(from_group) <= small.circuits_per_group_max
    for ends in open_circuits:
        book.close(ends)
    assert book.circuit_count == 0


def test_many_keys_at_one_address_share_one_reservation_limit() -> None:
    """Cluster members and peers at other addresses can still reserve."""
    book = ReservationTable(RelayLimits())
    keys = [NodeId(f"sybil{n}") for n in range(100)]
    given_ = [book.reserve(key, "198.51.100.1", is_favoured=False, now_s=0) for key in keys]
    assert given_.count(Status.OK) == RelayLimits().reservations_per_group_max
    assert book.reserve(IDS[0], "198.51.100.1", is_favoured=True, now_s=0) is Status.OK
    assert book.reserve(IDS[1], "198.51.100.2", is_favoured=False, now_s=0) is Status.OK


def test_idle_circuits_from_one_host_do_not_block_other_peers() -> None:
    """A host with one key per circuit gets only its group's share."""
    limits = RelayLimits(connects_per_minute_max=1000)
    book = ReservationTable(limits)
    target, voter = IDS[0], IDS[1]
    for number in range(20):
        assert book.reserve(NodeId(f"t{number}"), f"198.51.100.{number}", is_favoured=False, now_s=0) is Status.OK
    for node_id in (target, voter):
        assert book.reserve(node_id, "198.51.100.99", is_favoured=True, now_s=0) is Status.OK

    def ask(source: str, target: NodeId, group: str, *, is_favoured: bool = False) -> Status:
        ends = CircuitEnds(source=NodeId(source), source_group=group, target=target, is_favoured=is_favoured)
        return book.open(ends, now_s=0)

    answers = [ask(f"sybil{n}", NodeId(f"t{n % 20}"), "203.0.113.1") for n in range(200)]
    assert answers.count(Status.OK) == limits.circuits_per_group_max
    assert ask("elsewhere", NodeId("t0"), "203.0.113.2") is Status.OK
    # Cluster members can still reach a target whose circuits are used up by untrusted peers.
    assert [ask(f"s{n}", target, f"192.0.2.{n}") for n in range(17)].count(Status.OK) == limits.circuits_per_peer_max
    assert ask(voter, target, "198.51.100.99", is_favoured=True) is Status.OK


@given(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 30)), max_size=80))
def test_rate_limit_holds_in_every_window(several: list[tuple[str, float]]) -> None:
    """It applies per caller and in total, and capacity returns after one window."""
    rate, now_s, served = Rate(count_max=5, per_key_max=3), 0.0, list[tuple[float, str]]()
    for key, wait_s in several:
        now_s += wait_s
        if rate.take(key, now_s=now_s):
            served.append((now_s, key))
    for begun_s, _ in served:
        # The interval may overlap two fixed windows.
        within = [key for at_s, key in served if begun_s <= at_s < begun_s + WINDOW_S]
        assert len(within) <= 10
        assert all(within.count(key) <= 6 for key in "abc")
    assert rate.take("d", now_s=now_s + WINDOW_S)


def sighting(number: int, seen: str, local: str = "192.168.1.2") -> Sighting:
    return Sighting(observer=IDS[number], host=f"198.51.100.{number}", local_host=local, seen=seen, is_from_listener=True)


def dial_back(number: int, address: str, fault: str = "") -> DialBack:
    return DialBack(by=IDS[number], host=f"198.51.100.{number}", address=address, fault=fault)


votes = st.lists(st.tuples(st.integers(0, 11), st.booleans()), max_size=12)


@given(votes, st.randoms(use_true_random=False))
def test_majority_of_reporting_networks_decides_in_any_order(several: list[tuple[int, bool]], rng: Any) -> None:
    seen, at = [sighting(n, "/ip4/203.0.113.9/tcp/1") for n, _ in several], "/ip4/203.0.113.9/tcp/1"
    backs = [dial_back(n, at, "" if ok else "refused") for n, ok in several]
    networks_ok = {n for n, ok in several if ok}
    networks_failed = {n for n, _ in several} - networks_ok
    judged = Reach.PUBLIC if len(networks_ok) > len(networks_failed) else Reach.PRIVATE
    wanted = judged if several else Reach.UNKNOWN
    assert overall(assess_reachability(seen, backs)) is wanted
    rng.shuffle(seen)
    rng.shuffle(backs)
    assert overall(assess_reachability(seen, backs)) is wanted


def test_a_neighbour_on_the_lan_does_not_make_a_node_public() -> None:
    """This applies once any peer reports a public address for the node."""
    lan, world = "/ip4/192.168.1.2/tcp/1", "/ip4/203.0.113.9/tcp/1"
    families = assess_reachability([sighting(1, lan), sighting(2, world)], [dial_back(1, lan), dial_back(2, world, "refused")])
    assert overall(families) is Reach.PRIVATE
    assert overall(assess_reachability([sighting(1, lan)], [dial_back(1, lan)])) is Reach.PUBLIC


def test_lying_peer_cannot_make_a_node_announce_a_victims_address() -> None:
    """One peer claims to see and reach the node at the victim's address. Two others see it elsewhere and cannot reach it."""
    ours, victim = "/ip4/203.0.113.9/tcp/1", "/ip4/192.0.2.66/tcp/80"
    seen = [sighting(1, victim), sighting(2, ours), sighting(3, ours)]
    backs = [dial_back(1, victim), dial_back(2, ours, "refused"), dial_back(3, ours, "refused")]
    (family,) = assess_reachability(seen, backs)
    assert family.reach is Reach.PRIVATE
    assert not any(address.is_reachable for address in family.addresses)
    # A node with two uplinks is seen at both addresses, and both count.
    two = [sighting(1, "/ip4/192.0.2.1/tcp/1", local="192.0.2.1"), sighting(2, ours, local="203.0.113.9")]
    (family,) = assess_reachability(two, [dial_back(1, "/ip4/192.0.2.1/tcp/1"), dial_back(2, ours)])
    assert all(address.is_reachable for address in family.addresses)


def test_public_address_reported_by_a_lan_neighbour_is_ignored() -> None:
    lan, world = "/ip4/192.168.1.2/tcp/1", "/ip4/203.0.113.9/tcp/1"
    seen = [dataclasses.replace(sighting(n, lan), host=f"192.168.1.{n + 10}") for n in range(3)]
    backs = [dataclasses.replace(dial_back(n, lan), host=f"192.168.1.{n + 10}") for n in range(3)]
    seen[0] = dataclasses.replace(seen[0], seen=world)
    backs[0] = dataclasses.replace(backs[0], address=world, fault="no answer in time")
    (family,) = assess_reachability(seen, backs)
    assert (family.reach, family.seen_as) == (Reach.PUBLIC, (lan,))


def test_observed_ports_determine_the_nat_type() -> None:
    same, other = "/ip4/203.0.113.9/tcp/1", "/ip4/203.0.113.9/tcp/2"
    assert assess_reachability([sighting(1, same), sighting(2, same)], [])[0].is_punchable
    assert assess_reachability([sighting(1, same), sighting(2, other)], [])[0].nat.value == "address-dependent"
    assert assess_reachability([sighting(1, same)], [])[0].nat.value == "unknown"
    assert assess_reachability([sighting(1, same, local="203.0.113.9")], [])[0].nat.value == "none"


def test_address_families_are_assessed_separately() -> None:
    four, six = "/ip4/203.0.113.9/tcp/1", "/ip6/2001:db8::9/tcp/1"
    families = assess_reachability([sighting(1, four), sighting(1, six)], [dial_back(1, four, "refused"), dial_back(1, six)])
    assert [(f.family, f.reach) for f in families] == [(4, Reach.PRIVATE), (6, Reach.PUBLIC)]
    assert overall(families) is Reach.PUBLIC
