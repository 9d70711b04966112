"""DNS answers, checked with dnspython as an independent parser."""

from __future__ import annotations

from collections import Counter

import dns.edns
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import pytest

from formation.core.spec import PortMap, VmPhase
from formation.net.dns.index import key_label
from formation.net.dns.scope import Scope
from formation.net.dns.wire import Code, Question, Responder
from formation.net.dns.zone import TTL_S, TTL_UNSURE_S, Zone
from tests.unit.net.zones import ADA, BOB, NODES, SUFFIX, lease, node, vm, zone

OWNER = key_label(ADA)


def ask(
    zone: Zone | Responder,
    name: str,
    kind: str = "A",
    *,
    is_here: bool = True,
    is_stream: bool = False,
    scope: Scope | None = None,
    **query: object,
) -> dns.message.Message:
    """Return the answer after checking that it matches the question."""
    responder = zone if isinstance(zone, Responder) else Responder(zone, recurses=False)
    question = dns.message.make_query(name, kind, **query)  # type: ignore[arg-type]
    wire = responder.respond(question.to_wire(), is_here=is_here, is_stream=is_stream, scope=scope)
    assert isinstance(wire, bytes)
    answer = dns.message.from_wire(wire, one_rr_per_rrset=False)
    assert question.is_response(answer)
    assert answer.question[0].name.to_text() == question.question[0].name.to_text(), "letter for letter"
    return answer


def texts(answer: dns.message.Message) -> list[str]:
    return [record.to_text() for rrset in answer.answer for record in rrset]


def code(answer: dns.message.Message) -> str:
    return dns.rcode.to_text(answer.rcode())


def test_a_vm_name_resolves_to_its_nodes_address() -> None:
    """The name uses the owner's key or handle, and is case-insensitive."""
    own = zone(vm())
    answer = ask(own, f"web.{OWNER}.{SUFFIX}")
    assert texts(answer) == ["192.0.2.1"]
    assert answer.answer[0].ttl == TTL_S
    assert answer.flags & dns.flags.AA
    assert not answer.flags & dns.flags.RA
    assert code(ask(own, f"web.ada.{SUFFIX}")) == "NXDOMAIN"
    own.names.put_claim("handle", "ada", lease(ADA))
    assert texts(ask(own, f"wEB.Ada.{SUFFIX.upper()}")) == ["192.0.2.1"]


def test_nodata_and_nxdomain_are_distinguished() -> None:
    """A name without the record type and an empty non-terminal give NODATA. Both results carry the zone's SOA."""
    own = zone(vm(), node())
    for name, kind, expected in (
        (f"web.{OWNER}", "AAAA", "NOERROR"),
        (f"web.{OWNER}", "MX", "NOERROR"),
        (OWNER, "A", "NOERROR"),
        (f"_tcp.web.{OWNER}", "SRV", "NOERROR"),
        ("node", "A", "NOERROR"),
        (f"other.{OWNER}", "A", "NXDOMAIN"),
        (f"x.web.{OWNER}", "A", "NXDOMAIN"),
        (f"_udp.web.{OWNER}", "A", "NXDOMAIN"),
        ("nobody", "A", "NXDOMAIN"),
        ("_tcp", "A", "NXDOMAIN"),
        ("\\255.nobody", "A", "NXDOMAIN"),
    ):
        answer = ask(own, f"{name}.{SUFFIX}", kind)
        assert (name, code(answer), answer.answer) == (name, expected, [])
        (soa,) = answer.authority
        assert soa.name.to_text() == SUFFIX + "."
        assert soa[0].minimum == soa.ttl == 30


def test_published_ports_have_srv_records() -> None:
    """The target's address is in the additional section."""
    ports = (PortMap(80, "tcp", 20_080), PortMap(53, "udp", 20_053), PortMap(8080, "tcp", 8080))
    own = zone(vm(ports=ports))
    target = f"web.{OWNER}.{SUFFIX}."
    for name in ("_80._tcp", "_http._tcp"):
        answer = ask(own, f"{name}.web.{OWNER}.{SUFFIX}", "SRV")
        assert texts(answer) == [f"0 0 20080 {target}"]
        assert [(rrset.name.to_text(), rrset[0].to_text()) for rrset in answer.additional] == [(target, "192.0.2.1")]
    assert texts(ask(own, f"_domain._udp.web.{OWNER}.{SUFFIX}", "SRV")) == [f"0 0 20053 {target}"]
    assert len(texts(ask(own, target, "SRV"))) == 3
    assert code(ask(own, f"_81._tcp.web.{OWNER}.{SUFFIX}", "SRV")) == "NXDOMAIN"
    assert '"80/tcp=20080"' in texts(ask(own, target, "TXT"))[0]


def test_the_zone_apex_has_soa_and_ns_records() -> None:
    """ANY gets the minimal answer of RFC 8482."""
    own = zone(vm())
    assert texts(ask(own, SUFFIX, "SOA"))[0].startswith(f"ns.{SUFFIX}. hostmaster.{SUFFIX}. ")
    answer = ask(own, SUFFIX, "NS")
    assert texts(answer) == [f"ns.{SUFFIX}."]
    assert answer.additional[0][0].to_text() == "192.0.2.1"
    assert texts(ask(own, f"ns.{SUFFIX}")) == ["192.0.2.1"]
    assert texts(ask(own, f"web.{OWNER}.{SUFFIX}", "ANY")) == ['"RFC8482" ""']


def test_nodes_resolve_by_name_id_and_address() -> None:
    """A name shared by several nodes resolves only to a founder. A node id always resolves."""
    own = zone(node(0), node(1, name="n0"), node(2, name="x"), node(3, name="x", public_address="2001:db8::1"))
    assert texts(ask(own, f"n0.node.{SUFFIX}")) == ["192.0.2.1"]
    assert texts(ask(own, f"x.node.{SUFFIX}")) == []
    assert texts(ask(own, f"{NODES[3]}.node.{SUFFIX}", "AAAA")) == ["2001:db8::1"]
    assert texts(ask(own, "1.2.0.192.in-addr.arpa", "PTR")) == [f"n0.node.{SUFFIX}."]
    reverse = "1." + "0." * 23 + "8.b.d.0.1.0.0.2.ip6.arpa"
    assert texts(ask(own, reverse, "PTR")) == [f"{NODES[3].lower()}.node.{SUFFIX}."]
    answer = ask(own, reverse, "TXT")
    assert (code(answer), answer.authority[0].name.to_text()) == ("NOERROR", reverse + ".")
    assert code(ask(own, "9.2.0.192.in-addr.arpa", "PTR")) == "REFUSED"


def test_a_service_resolves_to_its_healthy_replicas() -> None:
    """Each replica comes first equally often. If none is healthy, all are returned with a short TTL."""
    members = [vm(number, f"web-{number + 1}", on=number, service="web") for number in range(5)]
    own = zone(*members)
    responder = Responder(own, recurses=False)
    firsts: Counter[str] = Counter()
    for identity in range(400):
        answer = ask(responder, f"web.{OWNER}.{SUFFIX}", id=identity)
        assert len(texts(answer)) == 5
        firsts[texts(answer)[0]] += 1
    assert set(firsts.values()) == {80}
    own.names.put_vm(members[0].vm_id, vm(0, "web-1", service="web", phase=VmPhase.PAUSED))
    own.names.set_live(NODES[1], False)
    assert set(texts(ask(responder, f"web.{OWNER}.{SUFFIX}"))) == {"192.0.2.3", "192.0.2.4", "192.0.2.5"}
    for number in range(5):
        own.names.set_live(NODES[number], False)
    answer = ask(responder, f"web.{OWNER}.{SUFFIX}")
    assert (len(texts(answer)), answer.answer[0].ttl) == (5, TTL_UNSURE_S)


def test_changes_invalidate_cached_answers() -> None:
    """An update that changes no name keeps the cache."""
    own = zone(vm())
    responder = Responder(own, recurses=False)
    name = f"web.{OWNER}.{SUFFIX}"
    assert texts(ask(responder, name)) == ["192.0.2.1"]
    serial = own.names.serial
    own.names.put_vm(vm().vm_id, vm())
    assert own.names.serial == serial
    own.names.put_vm(vm().vm_id, vm(on=1))
    assert texts(ask(responder, name)) == ["192.0.2.2"]
    own.names.put_vm(vm().vm_id, vm(phase=VmPhase.STOPPED))
    assert (code(ask(responder, name)), texts(ask(responder, name))) == ("NOERROR", [])
    own.names.put_vm(vm().vm_id, None)
    assert code(ask(responder, name)) == code(ask(responder, f"{OWNER}.{SUFFIX}")) == "NXDOMAIN"
    assert responder.counts[Code.NO_SUCH_NAME] == 2


def test_loopback_addresses_are_given_to_local_clients_only() -> None:
    """A remote client would connect to its own machine."""
    own = zone(vm(address="127.0.0.1"), server="127.0.0.1")
    responder = Responder(own, recurses=False)
    for name in (f"web.{OWNER}.{SUFFIX}", f"ns.{SUFFIX}"):
        assert texts(ask(responder, name, is_here=True)) == ["127.0.0.1"]
        assert texts(ask(responder, name, is_here=False)) == []
    assert texts(ask(responder, f"web.{OWNER}.{SUFFIX}", "SRV", is_here=False)) == []


def test_vms_on_a_node_with_a_hostname_get_a_cname() -> None:
    """A CNAME must be the only record of its name, and SRV records point to the host directly."""
    own = zone(vm(address="home.example.org"))
    for kind in ("A", "AAAA", "TXT"):
        assert texts(ask(own, f"web.{OWNER}.{SUFFIX}", kind)) == ["home.example.org."]
    assert texts(ask(own, f"_80._tcp.web.{OWNER}.{SUFFIX}", "SRV")) == ["0 0 20080 home.example.org."]


def test_claimed_names_resolve_to_their_targets() -> None:
    """The first account to claim a top label owns it and all names below it."""
    own = zone(vm(), vm(1, "db", owner=BOB, on=1))
    names = own.names
    names.put_claim("name", "shop", lease(ADA, 5, "dns=web"))
    names.put_claim("name", "www.shop", lease(ADA, 6, "dns=192.0.2.77,2001:db8::7"))
    names.put_claim("name", "deep.er.shop", lease(ADA, 6, "something else"))
    names.put_claim("name", "api.shop", lease(BOB, 7, "dns=db"))
    names.put_claim("handle", "shop", lease(BOB, 8))
    names.put_claim("name", "node", lease(BOB, 1, "dns=db"))
    assert texts(ask(own, f"shop.{SUFFIX}")) == ["192.0.2.1"]
    assert texts(ask(own, f"_http._tcp.shop.{SUFFIX}", "SRV")) == [f"0 0 20080 web.{OWNER}.{SUFFIX}."]
    assert texts(ask(own, f"www.shop.{SUFFIX}", "AAAA")) == ["2001:db8::7"]
    assert texts(ask(own, f"web.shop.{SUFFIX}")) == ["192.0.2.1"]
    assert (code(ask(own, f"er.shop.{SUFFIX}")), code(ask(own, f"api.shop.{SUFFIX}"))) == ("NOERROR", "NXDOMAIN")
    assert texts(ask(own, f"node.{SUFFIX}")) == []
    assert names.owner_label(BOB) == key_label(BOB)
    names.put_claim("name", "shop", None)
    assert code(ask(own, f"shop.{SUFFIX}")) == "NOERROR"
    assert texts(ask(own, f"db.shop.{SUFFIX}")) == ["192.0.2.2"]
    assert (names.owner_label(BOB), texts(ask(own, f"api.shop.{SUFFIX}"))) == ("shop", ["192.0.2.2"])


def test_large_answers_are_truncated_over_udp() -> None:
    """TCP gets the whole answer, and EDNS raises the UDP limit."""
    ports = tuple(PortMap(port, "tcp", 20_000 + port) for port in range(1, 65))
    own = zone(vm(ports=ports), vm(1, "api", ports=ports[:8]))
    name = f"web.{OWNER}.{SUFFIX}"
    answer = ask(own, name, "TXT")
    assert (answer.answer, bool(answer.flags & dns.flags.TC)) == ([], True)
    assert len(ask(own, name, "TXT", use_edns=0, payload=4096).answer) == 1
    assert len(texts(ask(own, name, "TXT", is_stream=True))) == 1
    answer = ask(own, f"api.{OWNER}.{SUFFIX}", "SRV", use_edns=0, payload=512)
    assert answer.flags & dns.flags.TC or len(answer.to_wire()) <= 512


def test_edns_queries_get_edns_answers() -> None:
    """An unknown version gets BADVERS, and options are ignored."""
    own = zone(vm())
    name = f"web.{OWNER}.{SUFFIX}"
    assert ask(own, name).edns == -1
    answer = ask(own, name, use_edns=0, want_dnssec=True)
    assert (answer.edns, answer.payload, bool(answer.ednsflags & dns.flags.DO)) == (0, 1232, True)
    assert code(ask(own, name, use_edns=1)) == "BADVERS"
    assert texts(ask(own, name, options=[dns.edns.GenericOption(dns.edns.OptionType.COOKIE, b"\1" * 8)])) == ["192.0.2.1"]


def test_unsupported_queries_are_refused() -> None:
    """Covers external names, other classes and other opcodes. A response is never answered."""
    own = zone(vm())
    assert code(ask(own, "example.org")) == "REFUSED"
    assert code(ask(own, "version.bind", "TXT", rdclass=dns.rdataclass.CH)) == "REFUSED"
    responder = Responder(own, recurses=True)
    query = dns.message.make_query("example.org", "A")
    assert isinstance(responder.respond(query.to_wire(), is_here=True), Question)
    assert isinstance(responder.respond(query.to_wire(), is_here=False), bytes)
    assert ask(responder, SUFFIX, is_here=True).flags & dns.flags.RA
    query.set_opcode(dns.opcode.UPDATE)
    refused = responder.respond(query.to_wire(), is_here=True)
    assert isinstance(refused, bytes)
    assert refused[3] & 0xF == Code.NOT_IMPLEMENTED
    query = dns.message.make_query("example.org", "A")
    query.flags |= dns.flags.QR
    assert responder.respond(query.to_wire(), is_here=True) is None
    assert responder.respond(b"", is_here=True) is None


@pytest.mark.parametrize("suffix", ["a", "vms.example.org"])
def test_the_suffix_is_configurable(suffix: str) -> None:
    own = Zone(zone(vm()).names, suffix=suffix)
    assert texts(ask(own, f"web.{OWNER}.{suffix}")) == ["192.0.2.1"]
    assert code(ask(own, SUFFIX)) == "REFUSED"
