"""Which interface carries a link, and what a guest is told."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.errors import HostError
from formation.core.model.workload.host.lan import LanLink, LanStatus
from formation.core.spec import PortMap
from formation.core.spec.access import Kind, advertised_access
from formation.net.access import AllowedAccess
from formation.net.containers.lan_plan import parse_report
from formation.net.containers.namespaces import HOST_NUMBER, assign_namespaces
from formation.net.lan.choice import Uplink, check_any_uplink, choose_uplink, fixed_settings, link_holders, link_mac
from formation.net.routed.table import app_ports, routed_ports
from tests.unit.net.containers.values import container, on_lan


def uplink(name: str, *addresses: str, **fields) -> Uplink:
    return Uplink(name=name, index=2, addresses=tuple(map(IPv4Interface, addresses)), **fields)


ROUTER = IPv4Address("192.168.1.254")
CABLE, DOCKER = uplink("eth0", "192.168.1.2/24", gateway=ROUTER), uplink("docker0", "172.17.0.1/16")
WIFI = uplink("wlan0", "192.168.1.3/24", gateway=ROUTER, is_wireless=True)


@pytest.mark.parametrize(
    ("link", "uplinks", "name"),
    [
        (LanLink(), [DOCKER, uplink("eth1", "10.1.0.2/24"), CABLE], "eth0"),
        (LanLink(), [WIFI, replace(CABLE, gateway=None)], "eth0"),
        (LanLink(parent="enp3s0", subnet="192.168.1.0/24"), [CABLE], "eth0"),
        (LanLink(parent="eth0.20", subnet="10.20.0.0/24"), [CABLE, uplink("eth0.20")], "eth0.20"),
        (LanLink(parent="eth1", subnet="192.168.1.0/24"), [CABLE, uplink("eth1", has_carrier=False)], "eth0"),
        (LanLink(address="10.20.0.5"), [CABLE, uplink("br-iot", "10.20.0.2/24")], "br-iot"),
    ],
)
def test_the_interface_is_chosen_by_subnet_and_by_name(link: LanLink, uplinks: list[Uplink], name: str) -> None:
    assert choose_uplink(link, uplinks).name == name
    check_any_uplink(uplinks)


@pytest.mark.parametrize(
    ("link", "uplinks", "reason"),
    [
        (LanLink(), [WIFI, DOCKER], "Wi-Fi"),
        (LanLink(), [DOCKER], "not connected"),
        (LanLink(), [uplink("eth0", "203.0.113.5/24")], "provider"),
        (LanLink(), [uplink("ens4", "10.128.0.2/32")], "provider"),
        (LanLink(parent="docker0"), [CABLE, DOCKER], "no LAN interface docker0"),
        (LanLink(address="172.18.0.5"), [CABLE, uplink("br-3f2a9c0d17be", "172.18.0.1/16")], "not on the network"),
        (LanLink(parent="eth0", address="192.168.7.5"), [CABLE], "not on the network of 192.168.7.5"),
        (LanLink(address="192.168.1.2"), [CABLE], "own address"),
    ],
)
def test_a_host_says_why_it_cannot_have_a_link(link: LanLink, uplinks: list[Uplink], reason: str) -> None:
    with pytest.raises(HostError, match=reason):
        choose_uplink(link, uplinks)


def test_a_fixed_address_gets_the_subnet_and_the_router_of_its_host() -> None:
    assert fixed_settings(LanLink(address="192.168.1.5"), CABLE) == ("192.168.1.5/24", str(ROUTER))


def test_the_host_network_keeps_its_namespace_and_its_mac_whichever_services_are_on_it() -> None:
    first, second = (on_lan(letter, letter, LanLink(), is_host_network=True) for letter in "ab")
    both = assign_namespaces([first, second], {})
    assert list(both.values()) == [(HOST_NUMBER, True), (HOST_NUMBER, False)]
    after = assign_namespaces([container("a", "a"), second], both)
    assert after[second.vm_id].number == HOST_NUMBER != after[first.vm_id].number
    assert link_holders([second, first]) == {first.vm_id: first, second.vm_id: first}
    assert link_mac(first, 0) == link_mac(second, 0) != link_mac(on_lan("a", "a", LanLink()), 0)


@given(st.lists(st.from_regex(r"address 0 \d{1,3}\.1\.1\.1|listener tcp \d{1,6} 0\.0\.0\.0", fullmatch=True), max_size=50))
def test_whatever_a_guest_reports_is_a_valid_status(lines: list[str]) -> None:
    addresses, ports = parse_report("\n".join(lines).encode())
    assert msgspec.convert({"addresses": [*addresses.values()], "ports": ports}, LanStatus).ports == ports


def test_a_detected_port_needs_the_permission_and_gives_way_to_a_published_one() -> None:
    hub = on_lan("a", "hub", LanLink(), is_host_network=True)
    hub = msgspec.structs.replace(hub, status=msgspec.structs.replace(hub.status, lan=LanStatus(ports=(80, 8123))))
    access = AllowedAccess()
    assert not app_ports([hub], lambda *_: None, access)
    access.replace({(hub.owner, hub.spec.app.app): {"lan-address": None}})
    ports = app_ports([hub, container("b", "proxy", publish=(PortMap(80, "tcp", 80),))], lambda *_: None, access)
    assert {number: port.service for (_, number), port in routed_ports(ports).items()} == {80: "proxy", 8123: "hub"}


def test_a_node_on_wifi_does_not_attract_the_app() -> None:
    access = AllowedAccess()
    access.replace({("ann", "hub"): {"lan-address": None, "host": None}})
    access.confirmed_here = {("ann", "hub")}
    assert advertised_access(access.labels, "ann", "hub") == Kind.CONNECT | Kind.LAN_ADDRESS | Kind.CONFIRMED_HERE
    access.unusable = {"lan-address"}
    assert advertised_access(access.labels, "ann", "hub") == Kind.CONNECT
