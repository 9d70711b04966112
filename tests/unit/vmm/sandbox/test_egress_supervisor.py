"""The egress policy's decisions. `test_jail` tests it with real system calls."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest

from formation.core.model.workload.host.access import is_permission
from formation.net.config.egress import HostNetwork, combined_rules, permitted_rules, reach_rules
from formation.vmm.sandbox.egress import HEARD_COUNT_MAX, HEARD_S
from formation.vmm.sandbox.egress_supervisor import EgressPolicy

ROUTER = int(IPv4Address("192.168.1.1"))


def test_sender_can_get_only_udp_replies_on_its_port_for_a_while() -> None:
    policy = EgressPolicy(reach_rules((), own=(), resolvers=()))
    assert not policy.may_send((ROUTER, 7), now_s=0)
    policy.note_heard((ROUTER, 7), now_s=0)
    assert policy.may_send((ROUTER, 7), now_s=HEARD_S - 1)
    assert not policy.may_send((ROUTER, 7), now_s=HEARD_S)
    assert not policy.may_send((ROUTER, 8), now_s=0)
    assert not policy.may_connect((ROUTER, 7))


def test_least_recent_sender_is_forgotten_first() -> None:
    """Forged senders must not exhaust memory."""
    policy = EgressPolicy(reach_rules((), own=(), resolvers=()))
    for port in (*range(HEARD_COUNT_MAX), 0, HEARD_COUNT_MAX):
        policy.note_heard((ROUTER, port), now_s=0)
    assert [policy.may_send((ROUTER, port), now_s=1) for port in range(3)] == [True, False, True]


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "169.254.169.254", "100.100.100.200", "224.0.0.251", "10.213.0.5"])
def test_no_permission_opens_loopback_metadata_multicast_or_the_mesh(address: str) -> None:
    host = HostNetwork(own=(IPv4Address("192.168.1.11"),), mesh=IPv4Network("10.213.0.0/16"))
    permissions = filter(is_permission, ("lan", "host", "100.64.0.0/10", "0.0.0.0/0", address))
    policy = EgressPolicy(combined_rules(reach_rules((), own=(), resolvers=()), permitted_rules(permissions, host)))
    assert policy.may_connect((ROUTER, 80))
    assert not policy.may_connect((int(IPv4Address(address)), 80))


def test_permission_keeps_a_resolver_on_the_host_reachable() -> None:
    first = reach_rules((), own=["192.168.1.1"], resolvers=["192.168.1.1"])
    policy = EgressPolicy(combined_rules(first, permitted_rules(["lan"], HostNetwork(own=(IPv4Address(ROUTER),)))))
    assert [policy.may_connect((ROUTER, port)) for port in (53, 80)] == [True, False]
