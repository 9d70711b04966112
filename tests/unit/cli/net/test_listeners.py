"""What `net why` concludes from a guest's listening sockets."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.cli.net.listeners import check_port, parse_listeners
from formation.core.model.vm_networks import Port

IPV4, IPV6 = "10.213.0.2", "fd00::2"


@pytest.mark.parametrize(
    ("sockets", "address", "mark", "text"),
    [
        (["tcp 80 0.0.0.0"], IPV4, "ok", "db listens on port 80/tcp"),
        (["tcp 80 127.0.0.1", f"tcp 80 ::ffff:{IPV4}"], IPV4, "ok", "db listens on port 80/tcp"),
        (["tcp 80 ::"], IPV6, "ok", "db listens on port 80/tcp"),
        (["udp 80 0.0.0.0", "tcp 4753 127.0.0.11"], IPV4, "fail", "nothing in db listens on port 80/tcp"),
        (["tcp 8080 ::", "tcp 8080 0.0.0.0"], IPV4, "fail", "nothing in db listens on port 80/tcp, only on 8080/tcp"),
        (["tcp 80 127.0.0.1", "tcp 80 ::1"], IPV4, "fail", "only at 127.0.0.1, ::1, which other VMs cannot reach"),
        (["tcp 80 ::"], IPV4, "fail", f"only at ::, but the traffic arrives over IPv4 at {IPV4}"),
        (["tcp 80 0.0.0.0"], IPV6, "fail", f"only at 0.0.0.0, but the traffic arrives over IPv6 at {IPV6}"),
        (["tcp 80 10.0.2.15"], IPV4, "fail", f"only at 10.0.2.15, but the traffic arrives over IPv4 at {IPV4}"),
    ],
)
def test_a_port_is_reachable_only_at_the_address_that_clients_use(
    sockets: list[str], address: str, mark: str, text: str
) -> None:
    listeners = parse_listeners(f"listener {each}" for each in sockets)
    finding = check_port(Port(80, "tcp"), listeners, address=ip_address(address), name="db")
    assert finding["mark"] == mark
    assert finding["text"].endswith(text)
    assert bool(finding["fix"]) == (mark == "fail")


@given(st.lists(st.text().map("listener tcp 80 {}".format) | st.from_regex(r"listener tcp \d+ [\d.:af]+", fullmatch=True)))
@pytest.mark.slow
def test_a_guest_cannot_put_its_own_text_into_a_finding(lines: list[str]) -> None:
    finding = check_port(Port(80, "tcp"), parse_listeners(lines), address=ip_address(IPV4), name="db")
    assert finding["text"].isprintable()
    assert len(finding["text"]) < 500
