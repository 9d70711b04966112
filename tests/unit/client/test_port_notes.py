"""What a plan says about ports that a node cannot open, and about paths that hide a visitor."""

from types import SimpleNamespace

from msgspec.structs import replace

from formation.client.apps.placement.ports import port_notes
from formation.core.app import Route
from formation.core.errors import NotFoundError
from formation.core.model.workload.host.relayed_ports import IN_USE, ONLY_FOR_ROOT
from formation.core.spec import PortMap
from tests.unit.client.apps.model import World, service, target

WEB = service("web", publish=(PortMap(80, "tcp", 80),))


def notes(planned=WEB, *, attic="", cellar="", freed=(), version="0.4.0", mesh=(), has_kernel_path=True):
    def post(_operation, body):
        if version != "0.4.0":
            raise NotFoundError("no such route", hint="upgrade")
        facts = {"is_routing": True, "has_kernel_path": has_kernel_path, "has_ipv6": False}
        return [{"name": name, "problems": [why] * len(body["ports"]), **facts} for name, why in problems.items()]

    problems = {"attic": attic, "cellar": cellar}
    api = SimpleNamespace(post=post, fetch=lambda _: {"name": "attic", "is_routing": True, "foreign_ports": ["80/tcp"]})
    rows = [{"name": name, "version": version, "mesh": mesh, "labels": {}} for name in problems]
    session = SimpleNamespace(api=api, nodes=lambda: rows)
    return port_notes(session, target(planned), World().observed, {planned.spec.name: ["attic"]}, freed)


def test_each_node_that_cannot_open_a_port_is_named():
    assert notes() == []
    host, forwarder = notes(attic=ONLY_FOR_ROOT, cellar=IN_USE)
    assert "attic cannot open port 80/tcp, because only root may listen on it, so the service cannot start there" in host
    assert "cellar cannot open port 80/tcp, because another process uses it; stop" in forwarder
    assert notes(replace(WEB, node_ports=WEB.spec.publish), cellar=IN_USE) == []
    assert "systemd-resolved" in notes(service("dns", publish=(PortMap(53, "udp", 53),)), attic=IN_USE)[0]


def test_docker_frees_a_port_only_on_its_own_machine():
    assert [note.split()[1] for note in notes(attic=IN_USE, cellar=IN_USE, freed={"80/tcp"})] == ["cellar"]


def test_an_older_node_reports_its_own_ports_and_hides_visitors():
    taken, hidden, _ = notes(version="0.3.0")
    assert "attic cannot open port 80/tcp" in taken
    assert "until attic is upgraded" in hidden


def test_a_path_that_hides_the_visitor_is_named():
    assert "has a private address, even from the internet" in notes(mesh=None)[0]
    assert "UDP visitor" in notes(service("dns", publish=(PortMap(53, "udp", 53),)), has_kernel_path=False)[0]
    assert "admit everyone" in notes(service("traefik", routes=(Route(key="home.example.org", port=80),)))[0]
