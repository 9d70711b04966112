"""Projects find each other by Docker's names and addresses, and see the same files, in real guests."""

import sqlite3
from contextlib import closing

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import BUSYBOX, Image
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("lan"), *MARKS]

TOOLS = Image(debian=("dnsmasq-base", "sqlite3", "unbound"))
DNSMASQ = "dnsmasq --keep-in-foreground --user=root --group=root --no-resolv --no-hosts --pid-file="
UNBOUND = """
server:
  interface: 172.22.0.3
  access-control: 172.22.0.2/32 allow
  username: ""
  chroot: ""
  module-config: iterator
  local-zone: "example." static
  local-data: "shop.example. A 203.0.113.7"
"""


@pytest.fixture(scope="module")
def attic():
    with home_lan() as lan:
        lan.publish("busybox", BUSYBOX)
        lan.publish("tools", TOOLS)
        yield lan.add_node("attic")


def shell(node, vm: str, script: str) -> str:
    return node.formation("vm", "exec", vm, "--", "sh", "-c", script, status=None).stdout.strip()


def says(text: str) -> str:
    return f"image: busybox, init: true, command: [sh, -c, 'echo {text} >/tmp/index.html; exec httpd -f -h /tmp']"


def pages(node, vm: str, *hosts: str) -> list[str]:
    return shell(node, vm, f"for host in {' '.join(hosts)}; do timeout 5 wget -qO- $host || echo -; done").split()


def test_projects_find_each_other_by_docker_names(attic) -> None:
    many = [f"Net_{number}" for number in range(9)]
    proxy = attic.lan.project(
        "proxy",
        f"""
        services:
          db: {{{says("other")}, networks: [proxy, default, {", ".join(many)}]}}
          private: {{{says("private")}}}
        networks: {{proxy: {{external: true}}, {", ".join(f"{each}: {{}}" for each in many)}}}
        """,
    )
    assert "external network proxy does not exist" in attic.formation("up", cwd=proxy, status=6).stderr
    attic.formation("compose", "up", "-d", "--yes", cwd=proxy)
    shop = attic.lan.project(
        "my_shop",
        f"""
        services:
          Web_App: {{{says("web")}, networks: [proxy, proxy_Net_8, default]}}
          db: {{{says("own")}, x-formation: {{vm: own}}}}
        networks: {{proxy: {{external: true}}, proxy_Net_8: {{external: true}}}}
        """,
    )
    attic.formation("up", cwd=shop)
    web = "my-shop-web-app"
    assert pages(attic, web, "db", "my_shop-db-1", "my_shop_db_1", "db.my_shop_default") == ["own"] * 4
    assert pages(attic, web, "db.proxy", "proxy-db-1.proxy_Net_8", "private") == ["other", "other", "-"]
    assert pages(attic, "proxy-db", "my_shop-Web_App-1", "proxy_private_1.proxy_default") == ["web", "private"]
    attic.formation("compose", "stop", "db", cwd=shop)
    assert pages(attic, web, "db") == ["-"]
    attic.formation("down", cwd=proxy)
    assert pages(attic, web, "Web_App.proxy_Net_8") == ["web"]
    attic.formation("down", cwd=shop)


def test_projects_share_directories_and_mount_single_files(attic) -> None:
    outside = attic.lan.directory / "outside"
    outside.mkdir()
    for name, text in {"app.yml": "one", "acme.json": "", "app.db": "", "access.log": "first\n", "sibling": "secret"}.items():
        (outside / name).write_text(text)
    (outside / "acme.json").chmod(0o600)
    writer = attic.lan.project(
        "writer",
        f"""
        services:
          app:
            image: tools
            volumes:
              - ../media/films:/films
              - {outside}/app.yml:/etc/app.yml:ro
              - {outside}/acme.json:/acme.json
              - {outside}/access.log:/logs/access.log:ro
              - {outside}/app.db:/data/app.db
            x-formation: {{mounts: {{/data/app.db: host}}}}
        """,
    )
    reader = attic.lan.project("reader", "services: {app: {image: busybox, volumes: ['../media:/media:ro']}}")
    refusal = attic.formation("up", cwd=writer, status=2).stderr
    assert all(name in refusal for name in ("app.yml", "acme.json", "access.log", "app.db"))
    attic.formation("up", "--yes", cwd=writer)
    attic.formation("up", "--yes", cwd=reader)
    shell(attic, "writer-app", "echo film >/films/a; echo key >/acme.json; sqlite3 /data/app.db 'create table t as select 1'")
    wait_for(lambda: shell(attic, "reader-app", "cat /media/films/a") == "film", what="the reader sees the file")
    attic.formation("down", cwd=reader)
    with (outside / "access.log").open("a") as log:
        log.write("second\n")
    wait_for(lambda: "second" in shell(attic, "writer-app", "cat /logs/access.log"), what="the log grows")
    assert shell(attic, "writer-app", "echo x >>/logs/access.log || echo refused") == "refused"
    assert sorted(shell(attic, "writer--vm", "for d in /.formation-shares/*; do ls -A $d; done").split()) == [
        "a",
        "file",
        "file",
    ]

    (outside / "edited").write_text("two")
    (outside / "edited").replace(outside / "app.yml")
    attic.formation("compose", "restart", cwd=writer)
    assert shell(attic, "writer-app", "stat -c %a /acme.json; cat /acme.json /etc/app.yml").split() == ["600", "key", "two"]

    attic.formation("app", "clone", "writer", "copy")
    assert shell(attic, "copy-app", "sqlite3 /data/app.db 'insert into t values (2); select count(*) from t'") == "2"
    with closing(sqlite3.connect(outside / "app.db")) as database:
        assert database.execute("select * from t").fetchall() == [(1,)]
    attic.formation("down", "-p", "copy", "--yes")

    (writer / "compose.override.yaml").write_text("services: {app: {x-formation: {mounts: {/acme.json: host}}}}")
    attic.formation("up", "--yes", cwd=writer)
    shell(attic, "writer-app", "echo renewed >>/acme.json")
    assert (outside / "acme.json").read_text() == "key\nrenewed\n"
    attic.formation("down", cwd=writer)


def test_dnsmasq_asks_unbound_at_its_fixed_address(attic) -> None:
    lan = attic.lan
    root = TOOLS.extract(lan.directory / "tools")
    lan.router.start(f"{DNSMASQ} --host-record=shop.example,203.0.113.1", root=root)
    lan.nas.start(f"{DNSMASQ} --host-record=shop.example,203.0.113.20", root=root)
    project = lan.project(
        "dns",
        f"""
        services:
          unbound:
            image: tools
            command: unbound -d -p -c /unbound.conf
            healthcheck: {{test: netstat -lun | grep 172.22.0.3:53, interval: 3s}}
            volumes: ["./unbound.conf:/unbound.conf:ro"]
            networks: {{default: {{ipv4_address: 172.22.0.3}}}}
          hole:
            image: tools
            command: {DNSMASQ} --local-service --cache-size=0 --server=172.22.0.3
            expose: [53]
            networks: {{default: {{ipv4_address: 172.22.0.2}}}}
          client: {{image: busybox, dns: [127.0.0.1, 172.22.0.2], dns_search: example}}
          apart: {{image: busybox, networks: [other], dns: {lan.nas.address}}}
        networks:
          default: {{ipam: {{config: [subnet: 172.22.0.0/24]}}}}
          other:
        """,
        {"unbound.conf": UNBOUND},
    )

    def resolves(vm: str, name: str, address: str) -> None:
        assert f"({address}" in shell(attic, vm, f"ping -4 -c1 -W1 {name}")

    attic.formation("up", cwd=project)
    resolves("dns-client", "shop.example", "203.0.113.7)")
    resolves("dns-client", "shop", "203.0.113.7)")
    resolves("dns-client", "hole", "10.")
    assert "203.0.113.7" not in shell(attic, "dns-apart", "timeout 3 nslookup shop.example 172.22.0.2")
    attic.formation("compose", "restart", "unbound", "hole", cwd=project)
    resolves("dns-client", "shop.example", "203.0.113.7)")
    resolves("dns-apart", "shop.example", "203.0.113.1)")
    attic.formation("up", "--yes", cwd=project)
    resolves("dns-apart", "shop.example", "203.0.113.20)")
