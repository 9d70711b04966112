"""An app reaches its owner's published ports, and nothing else of the host or the LAN."""

from ipaddress import IPv4Address, IPv4Network

from formation.net.config.egress import EgressTarget, HostNetwork
from formation.net.config.home_ports import RULE_COUNT_MAX, HomePort, home_rules

HERE, VPN, BRIDGE, GATEWAY, MESH = map(IPv4Address, ("192.168.1.11", "100.64.0.3", "172.18.0.1", "172.17.0.1", "10.213.0.1"))
OTHER = IPv4Address("192.168.1.12")
ADDRESSES = (HERE, VPN, BRIDGE, GATEWAY, MESH)
HOST = HostNetwork(own=ADDRESSES, published=ADDRESSES, mesh=IPv4Network("10.213.0.0/16"))
WEB = [HomePort(443)]


def verdicts(ports, host=HOST, **options):
    rules = home_rules(ports, host, **{"others": [OTHER]} | options)
    return {(rule.target.network.network_address, rule.target.port): rule.verdict for rule in rules}


def test_a_port_is_open_where_devices_use_it_and_this_node_answers_for_the_others():
    others = [OTHER, IPv4Address("203.0.113.5"), IPv4Address("127.0.0.1")]
    assert verdicts(WEB, others=others) == {(HERE, 443): True, (VPN, 443): True, (OTHER, 443): HERE}


def test_a_port_is_open_only_on_the_addresses_on_which_it_listens():
    assert verdicts([HomePort(53, str(VPN)), HomePort(22, str(OTHER))]) == {(VPN, 53): True}
    assert verdicts(WEB, HostNetwork(own=ADDRESSES)) == {}


def test_a_destination_that_is_open_anyway_is_not_redirected():
    for options in ({"allowed": ["lan"]}, {"allowed": [f"{OTHER}:443"]}, {"reach": [EgressTarget(IPv4Network(OTHER))]}):
        assert set(verdicts(WEB, **options)) == {(HERE, 443), (VPN, 443)}


def test_what_the_owner_has_denied_stays_closed():
    assert verdicts(WEB, denied=["host"]) == {}
    assert {port for _, port in verdicts([*WEB, HomePort(80)], denied=["host:80", "docker-api"])} == {443}
    assert set(verdicts(WEB, denied=["lan", str(VPN)])) == {(HERE, 443)}


def test_a_large_range_does_not_displace_the_ports_of_a_proxy():
    found = verdicts([*map(HomePort, range(50_000, 51_000)), *WEB])
    assert (len(found), found[OTHER, 443]) == (RULE_COUNT_MAX, HERE)
