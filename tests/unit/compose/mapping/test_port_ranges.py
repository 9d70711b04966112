"""Ports with an address, and large ranges."""

from formation.core.spec import PortMap
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web


def relayed(service):
    return list(map(str, service.container.relayed_ports))


def test_a_port_with_an_address_has_its_number_nowhere_else(tmp_path):
    service = web(tmp_path, 'ports: ["192.168.1.10:53:53/udp", "100.64.0.1:53:53/udp", "[FD00::1]:8080:80", "127.0.0.1:81:80"]')
    assert relayed(service) == ["100.64.0.1:53:53/udp", "192.168.1.10:53:53/udp", "[fd00::1]:8080:80/tcp"]
    assert (service.fields["publish"], service.fields["local_ports"]) == ((), (PortMap(80, "tcp", 81), PortMap(53, "udp", 0)))


def test_a_vm_of_its_own_keeps_such_a_port_on_the_loopback_address(tmp_path):
    app = load(tmp_path, one('ports: ["192.168.1.10:53:53"], x-formation: {vm: own}'))
    assert app.services[0].fields["local_ports"] == (PortMap(53, "tcp", 53),)
    assert "vm: shared" in text_of(app.warnings)


def test_only_the_ranges_that_exceed_a_hypervisors_limit_are_relayed(tmp_path):
    service = web(tmp_path, 'ports: ["80:80", "6000-6009:7000-7009", "50101-50300:50101-50300/udp"]')
    assert (relayed(service), len(service.fields["publish"])) == (["50101-50300:50101-50300/udp"], 11)
    assert "200 ports" in text_of(errors(tmp_path, one('ports: ["50101-50300"]')))
