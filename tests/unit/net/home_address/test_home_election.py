"""The rules that the simulated LAN does not reach, and the choice of an address."""

from ipaddress import IPv4Address, IPv4Interface

import pytest

from formation.core.errors import HostError
from formation.net.home_address.choice import attachment_for, attachments, suggestions
from formation.net.home_address.election import PROBE_COUNT, SILENT_COUNT, Action, Election, Heard, Rank, Report, Round
from formation.net.lan.choice import Uplink

QUIET = Heard(has_router=True)
CONFLICT = Heard(has_router=True, user="02:99")
AWAY = Rank(is_at_home=False, local_port_count=9)


def step(election, **fields):
    defaults = {"mac": "02:05", "rank": Rank(), "has_address": False, "heard": QUIET, "reports": (), "hears_all_nodes": True}
    return election.step(Round(**(defaults | fields)))


def actions(**fields):
    election = Election()
    return {step(election, **fields) for _ in range(4 * SILENT_COUNT)}


def uplink(name, address, **fields):
    return Uplink(name=name, index=2, addresses=(IPv4Interface(address),), **fields)


def test_a_holder_defends_once_and_then_yields():
    election = Election()
    heard = (CONFLICT, QUIET, CONFLICT, CONFLICT)
    assert [step(election, has_address=True, heard=each) for each in heard] == [*[Action.ANNOUNCE] * 3, Action.DROP]


def test_a_holders_report_counts_when_its_arp_replies_are_lost():
    assert actions(reports=[Report(mac="02:09", rank=Rank(), is_holding=True)]) == {Action.WATCH}


def test_another_home_with_the_same_subnet_neither_takes_nor_blocks_the_address():
    at_home = [Report(mac="02:09", rank=Rank())]
    assert actions(rank=AWAY, reports=at_home) == {Action.WATCH}
    assert actions(rank=AWAY, reports=at_home, has_address=True) == {Action.HAND_OVER}
    assert Action.ANNOUNCE in actions(reports=[Report(mac="02:09", rank=AWAY, is_holding=True)])


def test_a_new_router_does_not_end_the_address():
    assert Action.ANNOUNCE in actions(rank=AWAY, reports=[Report(mac="02:09", rank=Rank(is_at_home=False))])


def test_probes_from_before_a_stall_do_not_count():
    assert actions(was_stalled=True) == {Action.WATCH, Action.PROBE}


def test_only_a_lan_carries_the_address():
    uplinks = [uplink("docker0", "172.17.0.1/16"), uplink("eth0", "203.0.113.5/24", gateway=IPv4Address("203.0.113.1"))]
    with pytest.raises(HostError, match="not connected to a LAN"):
        attachment_for(IPv4Address("172.17.0.9"), uplinks)


def test_a_suggestion_is_neither_the_machine_nor_its_router():
    (lan,) = attachments([uplink("eth0", "10.0.0.2/29", gateway=IPv4Address("10.0.0.1"))])
    assert list(suggestions(lan)) == []
    (lan,) = attachments([uplink("eth0", "10.0.0.250/24", gateway=IPv4Address("10.0.0.249"))])
    assert next(suggestions(lan)) == IPv4Address("10.0.0.248")


def test_an_address_that_a_network_manager_has_removed_returns_after_the_probes():
    election = Election()
    step(election, has_address=True)
    assert [step(election) for _ in range(PROBE_COUNT + 1)] == [*[Action.PROBE] * PROBE_COUNT, Action.ANNOUNCE]


@pytest.mark.parametrize("fields", [{"rank": Rank(is_staying=False), "reports": [Report(rank=Rank())]}, {"heard": CONFLICT}])
def test_a_node_that_has_given_the_address_up_waits_like_any_other(fields):
    election = Election()
    assert step(election, has_address=True, **fields) is not Action.HOLD
    assert step(election, has_address=True, **fields) in (Action.DROP, Action.HAND_OVER)
    assert step(election) is Action.WATCH
