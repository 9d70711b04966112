"""`up` names each published port that leads nowhere, even if another one is open."""

from formation.client.vms.ports import closed_ports

ANY, LOOPBACK, LOOPBACK6 = "00000000", "0100007F", "0" * 24 + "01000000"


def table(*listeners):
    return "".join(f"   0: {address}:{port:04X} {'0' * len(address)}:0000 0A 0:0\n" for address, port in listeners).encode()


def test_open_ports_get_no_warning():
    assert list(closed_ports(table((ANY, 22), (LOOPBACK, 80), (ANY, 80)), (22, 80))) == []


def test_closed_ports_and_those_on_loopback_are_named():
    unopened, private = closed_ports(table((ANY, 22), (LOOPBACK, 80), (LOOPBACK6, 80)), (22, 80, 3000, 443))
    assert "has not opened its published ports 3000, 443 yet" in unopened
    assert "nobody can reach its published port 80," in private
