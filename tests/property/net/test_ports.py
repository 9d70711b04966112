from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.errors import HostError
from formation.core.spec import PortMap
from formation.net.config.ports import DYNAMIC_PORT_COUNT, DYNAMIC_PORT_FIRST, plan_ports

transports = st.sampled_from(["tcp", "udp"])
host_ports = st.one_of(st.just(0), st.integers(DYNAMIC_PORT_FIRST, DYNAMIC_PORT_FIRST + 40))
publishes = st.lists(
    st.builds(PortMap, st.integers(1, 65535), transports, host_ports),
    max_size=12,
    unique_by=lambda p: (p.guest_port, p.transport),
)
taken_sets = st.frozensets(st.tuples(transports, st.integers(DYNAMIC_PORT_FIRST, DYNAMIC_PORT_FIRST + 40)), max_size=20)


@given(publishes, taken_sets, taken_sets, st.integers(0, 40))
def test_plan_never_assigns_a_host_port_twice(
    publish: list[PortMap], taken: frozenset[tuple[str, int]], busy: frozenset[tuple[str, int]], start: int
) -> None:
    """Each guest port gets one free host port, in order. Fixed ports are assigned as requested."""
    try:
        ports = plan_ports(
            publish, previous=(), taken=taken, is_free=lambda transport, port: (transport, port) not in busy, start_index=start
        )
    except HostError:
        fixed = [(p.transport, p.host_port) for p in publish if p.host_port]
        assert len(set(fixed)) < len(fixed) or set(fixed) & (taken | busy)
        return
    assert [(p.guest_port, p.transport) for p in ports] == [(p.guest_port, p.transport) for p in publish]
    pairs = [(p.transport, p.host_port) for p in ports]
    assert len(set(pairs)) == len(pairs)
    assert not set(pairs) & (taken | busy)
    assert all(requested.host_port in (0, got.host_port) for requested, got in zip(publish, ports, strict=True))
    again = plan_ports(publish, previous=ports, taken=taken, is_free=lambda *_: True, start_index=start + 7)
    assert again == ports


def test_plan_fails_if_no_port_is_free() -> None:
    with pytest.raises(HostError, match="no free tcp port"):
        plan_ports([PortMap(80, "tcp", 0)], previous=(), taken=frozenset(), is_free=lambda *_: False, start_index=0)


def test_the_search_wraps_around() -> None:
    last = DYNAMIC_PORT_FIRST + DYNAMIC_PORT_COUNT - 1
    ports = plan_ports(
        [PortMap(80, "tcp", 0)],
        previous=(),
        taken=frozenset({("tcp", last)}),
        is_free=lambda *_: True,
        start_index=DYNAMIC_PORT_COUNT - 1,
    )
    assert ports[0].host_port == DYNAMIC_PORT_FIRST


def test_a_conflict_on_the_dns_port_names_the_resolver() -> None:
    with pytest.raises(HostError, match="systemd-resolved") as error:
        plan_ports([PortMap(53, "udp", 53)], previous=(), taken=frozenset(), is_free=lambda *_: False, start_index=0)
    assert "DNSStubListener=no" in error.value.hint


def test_the_meshs_port_names_its_setting() -> None:
    wanted = [PortMap(51820, "udp", 51820)]
    with pytest.raises(HostError, match="by its mesh") as error:
        plan_ports(wanted, previous=(), taken=frozenset(), is_free=lambda *_: False, start_index=0, mesh_port=51820)
    assert "node.mesh_port" in error.value.hint
