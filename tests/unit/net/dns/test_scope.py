"""The names that a VM or device on the mesh resolves."""

from __future__ import annotations

from functools import partial
from ipaddress import IPv4Address, IPv4Network, ip_address
from types import SimpleNamespace

import dns.message
import pytest
from msgspec.structs import replace

from formation.core.app import Outcome, ServiceRelease
from formation.core.errors import UsageError
from formation.core.model.vm_networks import Aliases, Association, Network, check_aliases, read_statement
from formation.core.model.workload.clone import clone_network_name
from formation.core.model.workload.member import AppMember
from formation.core.spec import MeshEnd, VmPhase, VmRecord
from formation.net.config.acl import Networks
from formation.net.config.egress import EgressTarget
from formation.net.config.ipam import vm_address, vm_prefix
from formation.net.dns.index import Names
from formation.net.dns.scope import Scopes
from formation.net.dns.wire import Question, Responder
from formation.net.dns.zone import Zone
from tests.unit.net.dns.test_wire import ask, code, texts
from tests.unit.net.zones import ADA, BOB, NETWORK_ID, NODES, SUFFIX, lease, node, vm, vm_id

RANGE = IPv4Network("10.213.0.0/16")
MESH = MeshEnd(key=b"k" * 32, proof=b"p" * 64, port=51_820)
UNKNOWN = "NXDOMAIN"


class World:
    """Two nodes on the mesh and one that is not. VM number N has the address 10.213.0.N, and clients ask the first node."""

    def __init__(self, *, egress: tuple[EgressTarget, ...] = ()) -> None:
        self.ipv4: dict[str, IPv4Address] = {}
        self.names = Names(founders={}, mesh_address=partial(vm_address, NETWORK_ID), mesh_ipv4=self.ipv4.get)
        self.networks = Networks()
        ranges = (RANGE, vm_prefix(NETWORK_ID))
        scopes = Scopes(names=self.names, networks=self.networks, node_id=NODES[0], egress=egress, ranges=lambda: ranges)
        self.zone = Zone(self.names, suffix=SUFFIX, scopes=scopes)
        self.responder = Responder(self.zone, recurses=True)
        for number in range(3):
            self.names.put_node(NODES[number], node(number, mesh=MESH if number < 2 else None))
            self.names.set_live(NODES[number], True)
        self.names.put_claim("handle", "ada", lease(ADA))
        self.names.put_claim("handle", "bob", lease(BOB))

    def add(self, number: int, name: str, *networks: str, has_ipv4: bool = True, **fields: object) -> VmRecord:
        record = vm(number, name, **fields)  # type: ignore[arg-type]
        record = replace(record, spec=replace(record.spec, networks=networks or ("default",)))
        for network in networks:
            self.networks.put(f"{record.owner}/net/{network}", b"")
        if has_ipv4:
            self.ipv4[record.vm_id] = RANGE[number]
        self.names.put_vm(record.vm_id, record)
        return record

    def alias(self, network: str, target: str, *names: str, owner: str = ADA) -> None:
        entry = Aliases(Network(owner, network), target, names)
        self.networks.put(f"{owner}/{entry.key}", entry.value)

    def associate(self, one: Network, other: Network) -> None:
        for association in (Association(one, other), Association(other, one)):
            self.networks.put(f"{association.own.account}/{association.key}", b"")

    def resolve(self, client: VmRecord | None, name: str, kind: str = "A") -> list[str] | str:
        """Return the sorted records, or the response code of a failure."""
        answer = ask(self.responder, name, kind, scope=self.zone.scopes.of(client))
        return sorted(texts(answer)) if code(answer) == "NOERROR" else code(answer)

    def is_forwarded(self, client: VmRecord, name: str, kind: str = "A") -> bool:
        query = dns.message.make_query(name, kind).to_wire()
        return isinstance(self.responder.respond(query, is_here=True, scope=self.zone.scopes.of(client)), Question)


def ipv6(number: int) -> str:
    return str(vm_address(NETWORK_ID, vm_id(number)))


def test_each_account_and_each_network_has_its_own_db() -> None:
    """One responder answers all clients in turn, so a cached answer would show."""
    world = World()
    web, foreign = world.add(1, "web"), world.add(2, "web", owner=BOB)
    shop, blog, lonely = world.add(3, "shop-web", "shop"), world.add(4, "blog-web", "blog"), world.add(5, "lonely", "empty")
    world.add(11, "db")
    world.add(12, "db", owner=BOB)
    world.alias("shop", world.add(13, "shop-db", "shop").vm_id, "db", "shop_db_1")
    world.alias("blog", world.add(14, "blog-db", "blog").vm_id, "db")
    for _ in range(2):
        found = [world.resolve(client, "DB") for client in (web, foreign, shop, blog, lonely, None)]
        assert found == [["10.213.0.11"], ["10.213.0.12"], ["10.213.0.13"], ["10.213.0.14"], UNKNOWN, UNKNOWN]
        assert code(ask(world.responder, "db", is_here=False)) == "REFUSED"
    assert [world.resolve(client, "shop_db_1") for client in (shop, blog)] == [["10.213.0.13"], UNKNOWN]
    assert world.resolve(web, "shop-db") == UNKNOWN


def test_precedence_is_alias_then_vm_then_custom_name_then_associated_network() -> None:
    world = World()
    web = world.add(1, "web", "front", "extra")
    world.alias("back", world.add(2, "far", "back").vm_id, "db")
    assert world.resolve(web, "db") == UNKNOWN
    world.associate(Network(ADA, "front"), Network(ADA, "back"))
    assert world.resolve(web, "db") == world.resolve(web, "far") == ["10.213.0.2"]
    world.add(3, "three", "front")
    world.names.put_claim("name", "db", lease(ADA, note="dns=three"))
    assert world.resolve(web, "db") == ["10.213.0.3"]
    world.names.put_claim("name", "db.ada", lease(ADA, note="dns=192.0.2.4"))
    assert world.resolve(web, "db") == ["192.0.2.4"]
    world.add(5, "db", "extra")
    assert world.resolve(web, "db") == ["10.213.0.5"]
    world.alias("extra", world.add(6, "six", "extra").vm_id, "db")
    assert world.resolve(web, "db") == ["10.213.0.6"]
    world.alias("front", vm_id(3), "db")
    assert world.resolve(web, "db") == ["10.213.0.3"]


def test_another_account_cannot_define_a_short_name() -> None:
    """Even with an associated network, whose VMs have names under `mesh`."""
    world = World()
    web, db = world.add(1, "web"), world.add(2, "db", owner=BOB)
    world.alias("default", db.vm_id, "cache", "example.com", owner=BOB)
    world.alias("default", db.vm_id, "borrowed")
    world.names.put_claim("name", "shop", lease(BOB, note="dns=192.0.2.4"))
    assert world.resolve(web, f"db.bob.mesh.{SUFFIX}") == UNKNOWN
    world.associate(Network(ADA, "default"), Network(BOB, "default"))
    assert world.resolve(web, f"db.bob.mesh.{SUFFIX}") == ["10.213.0.2"]
    assert [world.resolve(web, name) for name in ("db", "cache", "shop", "borrowed")] == [UNKNOWN] * 4
    assert world.is_forwarded(web, "example.com")
    assert world.resolve(db, "example.com") == ["10.213.0.2"]


def test_a_short_name_has_an_ipv6_address_only_if_either_guest_lacks_ipv4() -> None:
    world = World()
    new, old = world.add(1, "new"), world.add(2, "old", has_ipv4=False)

    def both(client: VmRecord, name: str) -> list[list[str] | str]:
        return [world.resolve(client, name, kind) for kind in ("A", "AAAA")]

    assert both(new, "new") == [["10.213.0.1"], []]
    assert both(new, "old") == [[], [ipv6(2)]]
    assert both(old, "new") == both(old, f"new.ada.mesh.{SUFFIX}") == [[], [ipv6(1)]]
    assert both(new, f"new.ada.mesh.{SUFFIX}") == [["10.213.0.1"], [ipv6(1)]]


def test_a_vm_resolves_before_it_runs_and_a_service_prefers_replicas_that_serve() -> None:
    world = World()
    web = world.add(1, "web")
    for number in (2, 3, 4):
        standby = replace(world.add(number, f"api-{number}", service="api", phase=VmPhase.STOPPED), placement=None)
        world.names.put_vm(standby.vm_id, standby)
    world.alias("default", "api", "backend")
    assert world.resolve(web, "api-2") == ["10.213.0.2"]
    assert world.resolve(web, "api") == ["10.213.0.2", "10.213.0.3", "10.213.0.4"]
    for number in (2, 3):
        world.add(number, f"api-{number}", service="api", phase=VmPhase.PLACING)
    assert world.resolve(web, "api") == ["10.213.0.2", "10.213.0.3"]
    world.add(3, "api-3", service="api")
    assert world.resolve(web, "api") == world.resolve(web, "backend") == ["10.213.0.3"]


@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "::ffff:127.0.0.1", "localhost", "192.168.1.2", "2001:db8::2"])
def test_a_public_name_gives_the_mesh_address_if_the_guest_cannot_reach_the_node(address: str) -> None:
    world = World()
    web = world.add(1, "web")
    world.add(2, "db", on=1, address=address)
    for _ in range(2):
        assert world.resolve(web, f"db.ada.{SUFFIX}") == ["10.213.0.2"]
        assert world.resolve(web, f"_http._tcp.db.ada.{SUFFIX}", "SRV") == [f"0 0 80 db.ada.mesh.{SUFFIX}."]
        assert "10.213.0.2" not in texts(ask(world.responder, f"db.ada.{SUFFIX}"))


def test_a_public_address_that_the_guest_reaches_stays() -> None:
    """Clients may combine it with a published port."""
    world = World(egress=(EgressTarget(IPv4Network("192.168.1.0/24")),))
    web = world.add(1, "web")
    world.add(2, "public", on=1)
    world.add(3, "allowed", on=1, address="192.168.1.2")
    found = [world.resolve(web, f"{name}.ada.{SUFFIX}") for name in ("public", "allowed", "web")]
    assert found == [["192.0.2.2"], ["192.168.1.2"], ["10.213.0.1"]]


def test_a_guest_is_never_sent_to_itself() -> None:
    world = World()
    web = world.add(1, "web")
    world.add(2, "db", owner=BOB, address="127.0.0.1")
    world.names.put_node(NODES[1], node(1, public_address="127.0.0.1"))
    world.names.put_claim("name", "home", lease(ADA, note="dns=127.0.0.1,0.0.0.0,::1"))
    assert texts(ask(world.responder, f"db.bob.{SUFFIX}")) == ["127.0.0.1"]
    for name in (f"db.bob.{SUFFIX}", f"n1.node.{SUFFIX}", f"home.{SUFFIX}", "home"):
        assert (world.resolve(web, name), world.resolve(web, name, "AAAA")) == ([], [])


def test_names_under_mesh_are_for_clients_on_the_mesh() -> None:
    """They have addresses only if the VM's node is on the mesh. A node's own name does not depend on the mesh."""
    world = World()
    web = world.add(1, "web")
    world.add(2, "db", on=2)
    world.names.put_claim("name", "shop", lease(ADA, note="dns=web"))
    assert world.resolve(web, f"shop.mesh.{SUFFIX}", "AAAA") == [ipv6(1)]
    assert code(ask(world.responder, f"web.ada.mesh.{SUFFIX}", "AAAA")) == "REFUSED"
    assert world.resolve(web, f"db.ada.mesh.{SUFFIX}") == world.resolve(web, f"mesh.{SUFFIX}") == []
    assert {world.resolve(web, f"{name}.mesh.{SUFFIX}") for name in ("no.ada", "n0.node", "web.ada.mesh")} == {UNKNOWN}
    assert texts(ask(world.responder, f"n0.node.{SUFFIX}", is_here=False)) == ["192.0.2.1"]


def test_unknown_single_labels_fail_at_once_and_are_not_cached() -> None:
    world = World()
    web = world.add(1, "web")
    answer = ask(world.responder, "nobody", scope=world.zone.scopes.of(web))
    assert (code(answer), answer.authority) == (UNKNOWN, [])
    assert all(world.is_forwarded(web, *query) for query in (("com", "DS"), (".", "NS"), ("web.com",), ("localhost",)))


def test_guests_that_may_reach_a_lan_resolve_its_single_labels() -> None:
    world = World(egress=(EgressTarget(IPv4Network("192.168.1.0/24")),))
    web = world.add(1, "web")
    world.add(2, "db")
    assert world.is_forwarded(web, "nas")
    assert world.resolve(web, "db") == ["10.213.0.2"]


def test_reverse_lookups_of_mesh_addresses_stay_on_the_node() -> None:
    world = World()
    web = world.add(1, "web")
    world.add(2, "db")
    world.add(3, "hidden", "other")
    world.add(4, "foreign", owner=BOB)
    addresses = ("10.213.0.2", ipv6(2), "10.213.0.3", "10.213.0.4", "10.213.0.5")
    found = [world.resolve(web, ip_address(address).reverse_pointer, "PTR") for address in addresses]
    assert found == [["db."], ["db."], UNKNOWN, UNKNOWN, UNKNOWN]
    assert world.is_forwarded(web, "1.0.0.10.in-addr.arpa", "PTR")


def test_only_names_that_work_are_listed() -> None:
    world = World()
    db, replica = world.add(1, "db"), world.add(2, "api-1", service="api")
    world.alias("default", replica.vm_id, "db")
    world.alias("default", "api", "backend")
    world.names.put_claim("name", "data", lease(ADA, note="dns=db"))
    assert world.zone.guest_names(db.vm_id) == ["data", f"db.ada.mesh.{SUFFIX}"]
    assert world.zone.guest_names(replica.vm_id) == ["api-1", "api", "db", "backend", f"api-1.ada.mesh.{SUFFIX}"]
    assert world.zone.guest_names(world.add(3, "off", on=2).vm_id) == []
    listed = {each.name: world.zone.scopes.short_names_of_entry(each) for each in world.names.listing()}
    assert (listed["data"], listed["api.ada"], listed["n0.node"]) == (["data"], ["api", "db", "backend"], [])


@pytest.mark.parametrize(
    "names", [("a b",), ("",), ("a..b",), ("-a",), ("a" * 64,), ("x.localhost",), tuple("abcdefghijklmnopq")]
)
def test_invalid_aliases_are_rejected(names: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match="alias"):
        check_aliases(names)


def test_an_invalid_stored_alias_is_ignored() -> None:
    assert read_statement(ADA, "net/default/alias/api", b"a_1 b.c") == Aliases(Network(ADA, "default"), "api", ("a_1", "b.c"))
    assert read_statement(ADA, "net/default/alias/api", b"a \xff") is None


def add_service(world: World, number: int, app: str, service: str, *networks: str, **fields: object) -> VmRecord:
    record = world.add(number, f"vm{number}", *networks)
    record = replace(record, spec=replace(record.spec, app=AppMember(app=app, service=service), **fields))
    world.names.put_vm(record.vm_id, record)
    for network in networks:
        world.alias(network, record.vm_id, service.lower())
    return record


def test_another_app_never_answers_for_a_service_of_the_clients_own() -> None:
    world = World()
    web = add_service(world, 1, "shop", "web", "proxy", "shop")
    add_service(world, 2, "blog", "db", "proxy")
    own = add_service(world, 3, "shop", "db", "shop")
    assert (world.resolve(web, "db"), world.resolve(web, "db.proxy")) == (["10.213.0.3"], ["10.213.0.2"])
    world.names.put_vm(own.vm_id, None)
    assert world.resolve(web, "db") == ["10.213.0.2"]
    release = SimpleNamespace(
        outcome=Outcome.APPLYING, services=[ServiceRelease(name="db", spec=own.spec, aliases={"shop": ("db",)})]
    )
    world.zone.scopes = Scopes(
        names=world.names, networks=world.networks, find_app=lambda *_: SimpleNamespace(releases=[release])
    )
    assert world.resolve(web, "db") == []


def test_generated_and_qualified_names_lead_to_one_replica_and_stay_within_a_clone() -> None:
    world = World()
    world.networks.put(f"{ADA}/net/edge/docker", b'{"names": ["My.Edge"]}')
    proxy, apart = add_service(world, 1, "proxy", "app", "edge"), add_service(world, 2, "blog", "app", "blog")
    for replica in (1, 2):
        add_service(world, 10 + replica, "my-shop", "Web_App", "edge", replica=replica)
    copy = add_service(world, 20, "copy", "Web_App", clone_network_name("copy", "edge"), replica=2, clone_of="my-shop")
    for name in ("my_shop-Web_App-2", "my_shop_web_app_2", "my_shop-Web_App-2.My.Edge"):
        assert (world.resolve(proxy, name), world.resolve(copy, name)) == (["10.213.0.12"], ["10.213.0.20"])
    assert world.resolve(apart, "my_shop-Web_App-2") == world.resolve(proxy, "my_shop-Web_App-3") == UNKNOWN
    assert world.is_forwarded(proxy, "www.my.edge")
