"""What a plan says about ports that a node cannot open, and about paths that hide a visitor."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from formation.apps.deploy.docker_api import proxy_notes
from formation.apps.deploy.network.ports import port_notes
from formation.apps.deploy.network.trusted_ranges import private_rule_notes
from formation.apps.deploy.network.visitors import forwarding_vm_notes
from formation.core.app import Route
from formation.core.errors import NotFoundError
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.relayed_ports import IN_USE, ONLY_FOR_ROOT
from formation.core.spec import PortMap
from tests.unit.apps.model import World, service, target
from tests.unit.compose.mapping.apps import load, one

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


def test_a_vm_of_its_own_is_not_promised_a_placeholder(tmp_path):
    (udp,) = notes(service("dns", publish=(PortMap(53, "udp", 53),)), has_kernel_path=False)
    (woken,) = notes(replace(WEB, spec=replace(WEB.spec, sleep_after_s=60), node_ports=WEB.spec.publish), mesh=None)
    vpn = "cap_add: [NET_ADMIN], ports: ['80:80']"
    (forwarding,) = forwarding_vm_notes(load(tmp_path, one(vpn, "x-formation: {vm: own}")))
    assert all("a private address, even from the internet" in each for each in (udp, woken, forwarding))
    assert not list(forwarding_vm_notes(load(tmp_path, one(vpn))))


@pytest.mark.parametrize(
    ("image", "text", "fix"),
    [
        ("nginx", "allow 10.0.0.0/8; deny all;", "set_real_ip_from"),
        ("nginx", "allow 10.0.0.0/8; set_real_ip_from 10.0.0.0/8;", ""),
        ("nginx", "allow 10.0.0.0/24; # allow 10.0.0.0/8;", ""),
        ("httpd", "Require ip 192.168 10\n", "RemoteIPHeader"),
        ("own-build", "@lan remote_ip private_ranges", "client_ip"),
        ("caddy:2", "@lan remote_ip private_ranges", ""),
    ],
)
def test_a_rule_that_admits_the_ingress_is_named(tmp_path, image, text, fix):
    (tmp_path / "site.conf").write_text(text)
    keys = "volumes: ['./site.conf:/site.conf:ro'], x-formation: {hostname: a.example.org, port: 80}"
    found = private_rule_notes(load(tmp_path, f"services: {{web: {{image: '{image}', {keys}}}}}"))
    assert [fix in note for note in found] == [True] * bool(fix)


def test_both_projects_learn_that_a_proxy_on_the_host_network_does_not_reach_the_other(tmp_path):
    proxy = load(tmp_path, "services: {edge: {image: 'traefik:3', network_mode: host, use_api_socket: true}}")
    (limitation,) = (each for each in proxy.warnings if each.is_limitation)
    assert "replace its network_mode with `ports`" in limitation.hint
    deployed = service("traefik", guest=GuestOptions(container=proxy.services[0].container))
    wiki = load(tmp_path, one("labels: [traefik.http.routers.wiki.tls=true]"), name="wiki")
    (note,) = proxy_notes(wiki, SimpleNamespace(vms={"proxy": deployed}))
    assert "shares no network with web" in note
