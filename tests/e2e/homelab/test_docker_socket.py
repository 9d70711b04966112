"""The real Traefik, HAProxy and `docker` client use the Docker socket in guests, on two nodes. The tests run in their order."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.docker.engine import debian_docker, running_engine
from tests.e2e.docker.specification import differences, violations
from tests.e2e.homelab.images import TRAEFIK, WHOAMI, Image
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("lan"), *MARKS]

PROXY = """
x-formation: {only_on: [attic]}
services:
  traefik:
    image: traefik
    command:
      - --providers.docker.exposedbydefault=false
      - --providers.file.filename=/tls/tls.yaml
      - --entrypoints.web.address=:80
    ports: ["80:80"]
    volumes: [/var/run/docker.sock:/var/run/docker.sock:ro, ./tls:/tls:ro]
    networks: [Proxy_Net]
  tools:
    image: tools
    user: app
    read_only: true
    tmpfs: [/run, /tmp]
    volumes: [/run/user/1000/podman/podman.sock:/var/run/docker.sock]
  watchtower:
    image: containrrr/watchtower
    volumes: [/var/run/docker.sock:/var/run/docker.sock]
networks:
  Proxy_Net: {external: true}
"""
# Without a default certificate, Traefik generates an RSA key at each reload, which is slow in an emulated guest.
TLS = "tls: {stores: {default: {defaultCertificate: {certFile: /tls/cert.pem, keyFile: /tls/key.pem}}}}"
MAKE_CERTIFICATE = "openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -out cert.pem -subj /CN=home"
HAPROXY = """
listen docker
  mode http
  bind 127.0.0.1:2375
  option http-server-close
  server socket /var/run/docker.sock
"""
# The password is "test".
SHOP = """
services:
  web:
    image: whoami
    restart: always
    environment: {VERSION: "%s", TOKEN: hunter2-token}
    healthcheck: {test: "wget -qO /dev/null 127.0.0.1 && test hunter2-check", interval: 5s}
    networks: [default, Proxy_Net]
    labels:
      traefik.enable: "true"
      traefik.docker.network: Proxy_Net
      traefik.http.routers.shop.rule: Host(`shop.test`) || Host(`%s.test`)
      traefik.http.routers.shop.middlewares: login
      traefik.http.middlewares.login.basicauth.users: "me:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M="
  talker:
    image: whoami
    container_name: Talker
    command: [sh, -c, "trap exit TERM; httpd; seq 5000; sleep 1; echo bad >&2; while sleep 1; do echo tick; done", hunter2]
networks:
  Proxy_Net: {external: true}
"""
WIKI = """
services:
  web:
    image: whoami
    command: [sh, -c, "trap exit TERM; echo started; httpd; httpd -f -p 79 -h /www & wait"]
    expose: [79]
    networks: [Proxy_Net]
    labels: [traefik.enable=true, traefik.http.routers.wiki.rule=Host(`wiki.test`)]
    x-formation: {sleep_after: 1h}
networks:
  Proxy_Net: {external: true}
"""
# For each operation: its query, and the fields whose values differ from the engine's.
COMPARED = {
    "/version": ("", "Name Components Version"),
    "/info": (
        "",
        "ID Name Containers ContainersRunning Images ServerVersion OperatingSystem MemTotal CgroupVersion SystemTime",
    ),
    "/containers/json": ('filters={"name":["web"]}', "Id ImageID Command Created Status Aliases"),
    "/containers/{id}/json": ("", "Id Created Path Args Pid StartedAt Log Image Hostname Env Cmd"),
    "/containers/{id}/stats": (
        "stream=0",
        "id read preread total_usage usage_in_kernelmode usage_in_usermode system_cpu_usage "
        "usage limit inactive_file io_service_bytes_recursive",
    ),
    "/networks": ('filters={"name":["Proxy"]}', "Id Created Subnet"),
    "/events": ('until=NOW&filters={"container":["Talker"],"event":["create"]}', "id ID time timeNano"),
}
# Compose makes any one of a service's networks its mode.
OF_ENDPOINTS = {"NetworkMode", "NetworkID", "EndpointID", "IPAddress", "IPPrefixLen", "Gateway", "MacAddress"}


class Home:
    def __init__(self, lan) -> None:
        self.lan, self.attic = lan, lan.add_node("attic")
        self.proxy = lan.project("proxy", PROXY, {"tls/tls.yaml": TLS})
        self.attic.run(MAKE_CERTIFICATE, cwd=self.proxy / "tls")

    def deploy_shop(self, version: str) -> None:
        self.shop = self.lan.project("my_shop", SHOP % (version, version))
        self.attic.formation("up", cwd=self.shop)

    def run(self, script: str, *, app: str = "proxy", status: int | None = 0):
        command = ("timeout", "120", "sh", "-ec", script)
        return self.attic.formation("vm", "exec", "--user", "app", f"{app}-tools", "--", *command, status=status)

    def curl(self, options: str = "-u me:test", host: str = "shop") -> str:
        return f"curl -sm20 -o /dev/null -w '%{{http_code}}\\n' {options} -H 'Host: {host}.test' {self.attic.address}"

    def expect(self, status: str, **request: str) -> None:
        def responds() -> bool:
            time.sleep(0.5)
            return self.lan.client.run(self.curl(**request), check=False).strip() == status

        wait_for(responds, what=f"Traefik responds with {status}", timeout_s=60)

    @contextmanager
    def always(self, status: str, **request: str):
        path = self.lan.directory / "statuses"
        visitor = self.lan.client.start(f"while sleep 0.3; do {self.curl(**request)} || true; done >{path}")
        try:
            yield
        finally:
            visitor.kill()
        assert set(path.read_text().split()) == {status}, " ".join(path.read_text().split())


@pytest.fixture(scope="module")
def home():
    with home_lan() as lan:
        files = {"/bin/docker": debian_docker() / "usr/bin/docker", "/etc/haproxy.cfg": HAPROXY}
        lan.publish("tools", Image(debian=("curl", "haproxy"), files=files))
        lan.publish("traefik", TRAEFIK)
        lan.publish("whoami", replace(WHOAMI, config={**WHOAMI.config, "Labels": {"vendor": "us", "traefik.enable": "false"}}))
        home = Home(lan)
        home.attic.formation("net", "create", "Proxy_Net")
        assert "watchtower would be left out" in home.attic.formation("up", cwd=home.proxy, status=2).stderr
        home.attic.formation("up", "--yes", cwd=home.proxy)
        home.deploy_shop("one")
        yield home
        home.attic.formation("vm", "logs", "proxy-traefik")


def test_traefik_routes_by_labels_and_asks_for_the_login(home: Home) -> None:
    home.expect("200")
    home.expect("401", options="")
    assert "nothing has changed" in home.attic.formation("up", cwd=home.proxy).stdout


def test_the_client_lists_and_inspects_without_secrets(home: Home) -> None:
    rows = {row["Names"]: row for row in map(json.loads, home.run("docker ps --no-trunc --format json").stdout.splitlines())}
    assert rows.keys() == {"proxy-traefik-1", "proxy-tools-1", "my_shop-web-1", "Talker"}
    assert rows["proxy-traefik-1"]["Ports"] == "0.0.0.0:80->80/tcp"
    assert rows["my_shop-web-1"]["Status"].endswith("(healthy)")
    own_id = "grep -Eo 'containers/[0-9a-f]{64}/' /proc/self/mountinfo | cut -d/ -f2"
    text = home.run(f"docker inspect my_shop-web-1 Talker $({own_id}) $(hostname)").stdout
    web, _, *own = json.loads(text)
    assert "hunter2" not in text + str(rows)
    assert [each["Name"] for each in own] == ["/proxy-tools-1"] * 2
    assert web["NetworkSettings"]["Networks"].keys() == {"my_shop_default", "Proxy_Net"}
    assert web["Config"]["Labels"].items() >= {("vendor", "us"), ("com.docker.compose.project", "my_shop")}


def test_responses_agree_with_the_specification_and_the_real_engine(home: Home) -> None:
    def requests(socket: str) -> str:
        urls = (f"'http://docker/v1.45{path.format(id='my_shop-web-1')}?{query}'" for path, (query, _) in COMPARED.items())
        return f"curl -gsSf --unix-socket {socket} {' '.join(urls)}".replace("NOW", str(time.time()))

    with running_engine(home.lan.directory / "docker", registry_storage=home.lan.hub.folder) as engine:
        run = partial(subprocess.check_output, shell=True, cwd=home.shop, env=engine.env, text=True)
        run("docker network create Proxy_Net && docker compose up --wait --quiet-pull")
        real = run(requests(engine.env["DOCKER_HOST"].removeprefix("unix://")))
    own, wrong = home.run(requests("/var/run/docker.sock")).stdout, {}
    for path, *texts in zip(COMPARED, own.splitlines(), real.splitlines(), strict=True):
        ours, theirs = map(json.loads, texts)
        wrong[path] = set(differences(ours, theirs)) - {*COMPARED[path][1].split(), *OF_ENDPOINTS}
        wrong[path] |= violations(path, ours) - violations(path, theirs)
    assert not any(wrong.values()), f"{wrong}\n{real}"
    assert violations("/containers/json", [{"Id": 1, "Other": ""}]) == {"/Id", "/Other"}


def test_a_socket_proxy_passes_on_statistics_and_denials(home: Home) -> None:
    start = "haproxy -q -D -n 20 -f /etc/haproxy.cfg; export DOCKER_HOST=tcp://127.0.0.1:2375"
    done = home.run(f"{start}; docker stats --no-stream --format json proxy-traefik-1; docker stop Talker", status=1)
    assert "MiB / " in json.loads(done.stdout)["MemUsage"]
    assert "read-only" in done.stderr


def test_logs_keep_their_streams_and_end_with_the_service(home: Home) -> None:
    done = home.run("docker logs Talker >/tmp/log; grep -c '^[0-9]*$' /tmp/log")
    assert (done.stdout, done.stderr) == ("5000\n", "bad\n")
    home.run(
        "setsid sh -c 'docker logs -f -n0 Talker; echo ended $?' >/tmp/log 2>&1 & until grep -q tick /tmp/log; do sleep 1; done"
    )
    since = time.time()
    home.attic.formation("compose", "restart", "talker", cwd=home.shop)
    events = home.run(f"docker events --since {since} --until {time.time() + 2} -f container=Talker --format {{{{.Action}}}}")
    assert events.stdout.split() == ["stop", "die", "start"]
    assert home.run("tail -1 /tmp/log").stdout == "ended 0\n"


def test_an_update_with_other_labels_loses_no_request(home: Home) -> None:
    home.expect("200")
    with home.always("200"):
        home.deploy_shop("two")
    home.expect("200", host="two")
    home.expect("404", host="one")


def test_the_login_outlasts_a_move_and_a_restart_of_the_node(home: Home) -> None:
    home.lan.add_node("cellar")
    with home.always("401", options=""):
        home.attic.formation("vm", "migrate", "my-shop--vm", "--to", "cellar")
        home.attic.stop_node()
        home.attic.start_node()
        assert "my_shop-web-1" in home.run("docker ps").stdout
    home.expect("200")
    assert home.run("docker logs -f -n0 Talker | head -n2").stdout == "tick\ntick\n"
    home.attic.formation("compose", "stop", "web", cwd=home.shop)
    home.expect("404")


def test_the_permission_can_be_withdrawn_at_once(home: Home) -> None:
    home.attic.formation("app", "deny", "proxy", "docker-api")
    assert "formation app allow proxy docker-api" in home.run("docker ps", status=1).stderr
    home.attic.formation("app", "allow", "proxy", "docker-api")
    assert "Talker" in home.run("docker ps").stdout


def test_a_sleeping_service_in_its_own_vm_is_woken_at_its_exposed_port(home: Home) -> None:
    home.attic.formation("up", cwd=home.lan.project("wiki", WIKI))
    home.attic.formation("vm", "sleep", "wiki-web")
    assert "started\n" in home.run("docker logs wiki-web-1").stdout
    assert home.attic.json("vm", "show", "wiki-web")["status"]["is_asleep"]
    home.expect("200", host="wiki")
    home.attic.formation("down", "-p", "wiki")
    home.expect("404", host="wiki")


def test_a_clone_sees_nothing_and_is_not_seen(home: Home) -> None:
    home.attic.formation("app", "clone", "proxy", "copy")
    assert home.run("docker ps -aq", app="copy").stdout == ""
    assert len(home.run("docker ps -aq").stdout.split()) == 4
    home.attic.formation("down", "-p", "copy", "--yes")
