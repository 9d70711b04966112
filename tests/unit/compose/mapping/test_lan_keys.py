"""`network_mode: host` and macvlan networks become links to the LAN, and requests for them."""

from pathlib import Path

import pytest

from formation.core.model.workload.host.lan import LanLink
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web


def macvlan(pool: str = "", options: str = "parent: eth0") -> str:
    return (
        f"networks: {{n: {{driver: macvlan, driver_opts: {{{options}}}, ipam: {{config: [{{subnet: 10.5.0.0/24, {pool}}}]}}}}}}"
    )


@pytest.mark.parametrize("keys", ["network_mode: host", "networks: [host]"])
def test_the_host_network_is_optional_and_has_the_published_ports(tmp_path: Path, keys: str) -> None:
    service = web(tmp_path, keys, "  db: {image: db, ports: ['5433:5432', 99]}\nnetworks: {host: {external: true}}")
    assert [(each.permission, each.is_required) for each in service.access] == [("lan-address", False), ("host", False)]
    assert [(each.service, each.host_port, each.guest_port) for each in service.container.lan.loopback_ports] == [
        ("db", 5433, 5432)
    ]
    assert not service.may_start_first


def test_a_service_in_its_own_vm_only_publishes_its_ports(tmp_path: Path) -> None:
    app = load(tmp_path, one("network_mode: host, x-formation: {vm: own}"))
    assert "gets no address on the LAN, because it runs in a VM of its own" in text_of(app.warnings)
    assert app.services[0].publishes_exposed_ports


def test_a_macvlan_is_required_and_publishes_nothing(tmp_path: Path) -> None:
    service = web(
        tmp_path, "ports: ['53:53'], mac_address: 02-AA-00-00-00-01, networks: {n: {ipv4_address: 10.5.0.9}}", macvlan()
    )
    assert service.container.lan.links == (
        LanLink(parent="eth0", subnet="10.5.0.0/24", address="10.5.0.9", mac="02:aa:00:00:00:01"),
    )
    assert (service.access[0].is_required, service.fields["publish"]) == (True, ())


def test_a_range_skips_the_addresses_that_are_taken(tmp_path: Path) -> None:
    others = "  b: {image: b, networks: {n: {ipv4_address: 10.5.0.3}}}\n  a: {image: a, networks: [n]}\n"
    app = load(tmp_path, one("networks: [n]", others + macvlan("ip_range: 10.5.0.0/29, aux_addresses: {host: 10.5.0.2}")))
    assert {each.name: each.container.lan.links[0].address[-1] for each in app.services} == {"b": "3", "web": "4", "a": "5"}


@pytest.mark.parametrize(
    ("name", "keys", "address"),
    [
        ("macvlan0", "networks: [n]", ""),
        ("home", "networks: {n: {ipv4_address: 192.168.178.9}}", "192.168.178.9"),
        ("home", "networks: [n], x-formation: {lan_address: 10.5.0.9}", "10.5.0.9"),
        ("proxy", "networks: {n: {ipv4_address: 192.168.90.254}}", None),
        ("macvlan0", "networks: [n], x-formation: {lan_address: 'off'}", None),
    ],
)
def test_an_external_network_is_recognised(tmp_path: Path, name: str, keys: str, address: str | None) -> None:
    service = web(tmp_path, keys, f"networks: {{n: {{external: true, name: {name}}}}}")
    assert (service.container.lan and service.container.lan.links[0].address) == address
    assert any(each.is_required for each in service.access) == ("lan_address: 10" in keys)


@pytest.mark.parametrize(
    ("keys", "rest", "message"),
    [
        ("networks: {n: {ipv4_address: 10.6.0.9}}", macvlan(), "in no subnet"),
        ("networks: {n: {ipv4_address: ten}}", macvlan(), "expected an address"),
        ("networks: [n]", macvlan("ip_range: 10.5.0.1/32"), "has no address for it"),
        ("networks: [n]", macvlan("gateway: [1]"), "expected an address"),
        ("networks: [n]", macvlan(options="parent: 'a b'"), "expected an interface"),
        ("networks: [n]", macvlan(options="parent: eth0, ipvlan_mode: l3"), "route for it"),
        ("networks: [n], scale: 2", macvlan(), "it has replicas"),
        ("x-formation: {lan_address: 10.5.0.9}", "  b: {image: b, x-formation: {lan_address: 10.5.0.9}}", "web also has"),
    ],
)
def test_mistakes_are_named(tmp_path: Path, keys: str, rest: str, message: str) -> None:
    assert message in text_of(errors(tmp_path, one(keys, rest)))


def test_a_published_dhcp_port_suggests_an_address(tmp_path: Path) -> None:
    assert not load(tmp_path, one("ports: ['7359:7359/udp']")).warnings
    app = load(tmp_path, one("ports: ['67:67/udp']"))
    assert "lan_address" in text_of(app.warnings)
    assert not app.access
    assert not load(tmp_path, one("ports: ['67:67/udp'], x-formation: {lan_address: dhcp}")).warnings
