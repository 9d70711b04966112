"""The URLs that `up` prints, and the ports that `plan` refuses."""

import dataclasses
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from formation.apps.engine.urls import app_urls
from formation.apps.planning.planner import plan_release
from formation.core.errors import NotFoundError
from formation.core.model.workload.member import AppMember
from formation.core.spec import PortMap
from tests.unit.apps.model import World, service, target

WEB = PortMap(80, "tcp", 8080)
ATTIC = {"node_id": "attic", "name": "attic", "address": "192.168.1.11", "is_detected": True, "is_hidden": False}
PORT = {"owner": "me", "app": "shop", "service": "web", "port": 8080, "transport": "tcp", "problem": ""}
PORT |= {"local_name": "", "is_local_name_taken": False}


def shown(on, address, *, node=ATTIC, port=PORT, remote_host="", ssh=None):
    def get(path):
        if path == "/v1/net/ingress":
            return {"published": []}
        if node is None:
            raise NotFoundError("no such route", hint="upgrade")
        return node | {"ports": [port] if port else []}

    spec = {"name": "shop-web", "app": {"app": "shop", "service": "web"}, "publish": [[80, "tcp", 8080]]}
    status = {"address": address, "ports": spec["publish"]}
    vm = {"owner": "me", "spec": spec, "phase": "running", "node": on, "placement": {"node_id": on}, "status": status}
    api = SimpleNamespace(get=get, fetch=lambda operation: get(operation.path), remote_host=remote_host, ssh=ssh)
    (endpoint,) = app_urls(api, "me", [vm])
    return endpoint.url.removeprefix("http://").removesuffix(":8080/"), endpoint.remark


def test_the_url_is_that_of_the_node_where_up_ran():
    named = PORT | {"local_name": "shop.local"}
    assert shown("cellar", "192.168.1.12", port=named) == ("192.168.1.11", "on the LAN also shop.local:8080")
    assert shown("friend", "127.0.0.1") == ("192.168.1.11", "")
    assert shown("cellar", "192.168.1.12", remote_host="attic.example.org") == ("attic.example.org", "")
    assert shown("attic", "192.168.1.11", port=PORT | {"is_local_name_taken": True})[1] == "shop.local is another device"


def test_the_home_address_replaces_that_of_the_node_unless_the_client_is_elsewhere():
    node = ATTIC | {"home_addresses": {"me": "192.168.1.250", "friend": "192.168.1.251"}}
    assert shown("cellar", "192.168.1.12", node=node)[0] == "192.168.1.250"
    assert shown("attic", "192.168.1.11", node=node, remote_host="192.168.1.11")[0] == "192.168.1.250"
    assert shown("attic", "192.168.1.11", node=node, remote_host="100.100.1.2")[0] == "100.100.1.2"


def test_a_url_that_works_only_elsewhere_says_where_and_why():
    closed = PORT | {"problem": "another process uses it"}
    assert shown("cellar", "192.168.1.12", port=closed) == ("192.168.1.12", "not on attic, because another process uses it")
    assert shown("cellar", "127.0.0.1", port=None) == ("127.0.0.1", "only on cellar")
    assert shown("cellar", "127.0.0.1", node=None) == ("127.0.0.1", "only on cellar")
    assert shown("attic", "127.0.0.1", remote_host="attic.example.org") == ("127.0.0.1", "only on attic")
    assert shown("attic", "127.0.0.1") == ("127.0.0.1", "")
    assert '"auto" opens it' in shown("cellar", "192.168.1.12", node=ATTIC | {"address": "127.0.0.1", "is_hidden": True})[1]


def problems(world, *services, is_routed=True):
    observed = dataclasses.replace(world.observed, are_ports_routed=is_routed)
    return [each.message for each in plan_release(target(*services), observed).problems]


def add_blog(world, **ports):
    world.add_vm(replace(service("web", **ports).spec, name="blog-web", app=AppMember(app="blog", service="web"), networks=()))


@pytest.mark.parametrize(("ours", "theirs"), [("publish", "publish"), ("publish", "local_ports"), ("local_ports", "publish")])
def test_a_port_of_another_app_is_refused(ours, theirs):
    world, web = World(), service("web", **{ours: (WEB,)})
    add_blog(world, **{theirs: (WEB,)})
    assert problems(world, web) == ["service web publishes port 8080/tcp, which service web of the app blog has"]
    assert problems(world, web, is_routed=False) == []
    assert problems(world, replace(web, node_ports=(WEB,))) == []
    assert problems(world, service("web", **{ours: (PortMap(80, "udp", 8080),)})) == []


def test_apps_that_share_a_port_already_can_be_updated():
    world = World(service("web", publish=(WEB,)))
    add_blog(world, publish=(WEB,))
    assert problems(world, service("web", 2, publish=(WEB,))) == []
    assert len(problems(world, service("web", publish=(WEB,)), service("admin", publish=(WEB,)))) == 1


def test_an_ssh_host_gives_its_real_name_or_a_tunnel():
    ssh = SimpleNamespace(address=SimpleNamespace(command="ssh pi"))
    assert shown("attic", "192.168.1.11", remote_host="pi.lan", ssh=ssh) == ("pi.lan", "")
    assert shown("attic", "192.168.1.11", remote_host="localhost", ssh=ssh) == ("192.168.1.11", "")
    tunnel = "only on attic; from here: ssh pi -NL 8080:127.0.0.1:8080"
    assert shown("attic", "127.0.0.1", remote_host="pi.lan", ssh=ssh) == ("127.0.0.1", tunnel)
