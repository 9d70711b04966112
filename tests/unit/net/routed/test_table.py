"""Which ports a node forwards, whom it lets in, and for which names it answers."""

from msgspec.structs import replace

from formation.core.app import AppRecord, AppRelease, Route, ServiceRelease
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.relayed_ports import RelayedPorts
from formation.core.model.workload.member import AppMember
from formation.core.spec import Desired, PortMap
from formation.net.config.firewall import Grant
from formation.net.config.ports import may_open
from formation.net.routed.offers import Rank, offers_of
from formation.net.routed.table import PortStatus, app_ports, grants_of, routed_ports
from tests.unit.net.zones import ADA, BOB, NODES, vm, vm_id, zone

WEB, ANY, DNS = PortMap(80, "tcp", 8080), PortMap(80, "tcp", 0), PortMap(53, "udp", 8080)


def member(number, app, *publish, desired=Desired.RUNNING, **fields):
    record = vm(number, f"{app}-web-{number}", **fields)
    spec = replace(record.spec, app=AppMember(app=app, service="web") if app else None, publish=publish, desired=desired)
    return replace(record, spec=spec)


def routed(*vms, app=None):
    return {key: port.app for key, port in routed_ports(app_ports(vms, lambda *_: app)).items()}


def test_only_the_fixed_ports_of_running_apps_are_routed():
    assert routed(member(0, "shop", WEB, ANY, DNS)) == {("tcp", 8080): "shop", ("udp", 8080): "shop"}
    assert routed(member(0, "", WEB), member(1, "shop", DNS, desired=Desired.STOPPED)) == {}


def test_replicas_share_a_port_but_two_apps_keep_it_on_their_own_nodes():
    assert routed(*(member(number, "shop", WEB, service="shop-web") for number in range(2))) == {("tcp", 8080): "shop"}
    assert routed(member(0, "shop", WEB, DNS), member(1, "blog", WEB)) == {("udp", 8080): "shop"}


def test_a_port_with_an_address_stays_with_the_older_app_and_never_leads_to_a_clone():
    def bound(number, app, address, **fields):
        ports = (RelayedPorts(address=address, transport="udp", host_port=53, guest_port=53),)
        record, guest = member(number, app), GuestOptions(container=ContainerOptions(relayed_ports=ports))
        return replace(record, created_ms=number, spec=replace(record.spec, guest=guest, **fields))

    lan, vpn = "192.168.1.10", "100.64.0.1"
    vms = (bound(2, "restored", lan), bound(1, "dns", lan), bound(3, "other", vpn), bound(0, "clone", lan, clone_of="dns"))
    ports = app_ports(vms, lambda *_: None)
    assert [[port.app for port in routed_ports(ports, each).values()] for each in (lan, vpn, "")] == [["dns"], ["other"], []]


def test_the_newest_release_with_the_vms_ports_decides_which_stay_on_its_node():
    shop, blog = member(0, "shop", WEB, DNS), member(1, "blog", WEB)
    services = [
        ServiceRelease(name="web", spec=shop.spec),
        ServiceRelease(name="web", spec=shop.spec, node_ports=(WEB,)),
        ServiceRelease(name="web", spec=replace(shop.spec, publish=(WEB,))),
    ]
    app = AppRecord(owner=ADA, name="shop", releases=tuple(AppRelease(number=1, created_ms=0, services=(s,)) for s in services))
    assert routed(shop, blog, app=app) == {("udp", 8080): "shop", ("tcp", 8080): "blog"}


def test_a_node_opens_its_guests_to_the_owners_nodes_and_other_guests_to_itself():
    vms = [member(0, "shop", WEB, on=0), member(1, "shop", ANY, on=2, stands_in_for="shop-web-0")]
    ports, names = app_ports(vms, lambda *_: None), zone(*vms).names

    def grants(*, is_routing):
        return grants_of(ports, names, own_id=NODES[0], nodes_of={ADA: NODES[:2]}, is_routing=is_routing)

    local = {Grant(node_id, vm_id(0), "tcp", 80) for node_id in NODES[:2]}
    assert grants(is_routing=False) == local
    assert grants(is_routing=True) == local | {Grant(NODES[0], vm_id(1), "tcp", 80)}


def test_only_an_owners_explicit_port_opens_on_the_lan():
    def opens(record, *, owner=ADA, routes=()):
        service = ServiceRelease(name="web", spec=record.spec, routes=routes)
        app = AppRecord(owner=ADA, name="shop", releases=(AppRelease(number=1, created_ms=0, services=(service,)),))
        return may_open(record, [owner], lambda *_: app)

    def exposing(record):
        return replace(record, spec=replace(record.spec, expose=((80, "tcp"),)))

    assert opens(exposing(member(0, "", WEB)))
    assert opens(member(0, "", ANY))
    assert opens(exposing(member(0, "shop", ANY)))
    assert not opens(member(0, "", WEB), owner=BOB)
    assert not opens(exposing(member(0, "", ANY)))
    assert not opens(member(0, "shop", ANY), routes=(Route(key="shop.example.org", port=80),))
    assert not opens(member(0, "shop", ANY, stands_in_for="shop-web"))


def test_a_node_offers_a_name_by_how_well_it_serves_the_app():
    ports = app_ports([member(0, "shop", WEB, DNS)], lambda *_: None)

    def rank(*states):
        statuses = [
            PortStatus(port=port, is_here=state == "here", is_live=state != "down", problem="in use" * (state == "closed"))
            for port, state in zip(ports, states, strict=True)
        ]
        return {name: offer.rank for name, offer in offers_of(statuses, cluster=bytes(32)).items()}

    assert rank("here", "here") == {"shop.local": Rank.RUNS_IT}
    assert rank("here", "elsewhere") == {"shop.local": Rank.FORWARDS_IT}
    assert rank("here", "closed") == {"shop.local": Rank.LACKS_PORTS}
    assert rank("down", "closed") == {}
