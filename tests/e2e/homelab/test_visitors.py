"""The addresses with which clients on the LAN and on the internet reach a guest, on every path, and ports with an address."""

import re
import socket
from contextlib import suppress
from dataclasses import replace

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import TRAEFIK, WHOAMI
from tests.e2e.homelab.lan import MARKS, NETWORK, home_lan

pytestmark = [pytest.mark.deep("lan"), *MARKS]

TAILSCALE, OUTSIDE_IPV6 = "100.100.1.2", "2001:db8::50"
PLACEHOLDER = r"192\.88\.99\.\d+"
SERVERS = """
for port in 53 5000 50200; do socat -t 20 UDP4-RECVFROM:$port,fork SYSTEM:'read line; echo $SOCAT_PEERADDR' & done
socat TCP4-LISTEN:50200,fork,reuseaddr SYSTEM:'while read line; do echo $SOCAT_PEERADDR; done' &
trap exit TERM; httpd -f -p 0.0.0.0:80 -h /www & wait
"""
COMPOSE = f"""
services:
  web:
    image: whoami
    ports:
      - 8080:80
      - 5000:5000/udp
      - {NETWORK}.11:53:53/udp
      - {NETWORK}.11:8081:80
      - {TAILSCALE}:8081:80
      - 50101-50300:50101-50300
      - 50101-50300:50101-50300/udp
    x-formation: {{hostname: web.example.org, port: 80, tcp: ["7000:80"]}}
  proxy:
    image: traefik
    command: [--entrypoints.web.address=:80, --providers.file.filename=/routes.yaml, --global.checknewversion=false]
    ports: ["8000:80"]
    x-formation: {{hostname: proxy.example.org}}
"""
ROUTES = """
http:
  routers: {web: {rule: PathPrefix(`/`), service: web, middlewares: [lan]}}
  middlewares: {lan: {ipAllowList: {sourceRange: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]}}}
  services: {web: {loadBalancer: {servers: [{url: "http://web"}]}}}
"""
IMAGES = {
    "whoami": replace(WHOAMI, debian=("socat",), config={"Cmd": ["sh", "-c", SERVERS]}),
    "traefik": replace(TRAEFIK, files={"/routes.yaml": ROUTES}),
}


def get(client, host, port, name="any"):
    return client.run(f"curl -sg -m 40 -H 'Host: {name}.example.org' http://{host}:{port}/", check=False)


def over_tcp(client, host, port, name="any"):
    return "".join(re.findall(r"REMOTE_ADDR=(.*)", get(client, host, port, name)))


def connect(client, host, port, kind=socket.SOCK_STREAM):
    opened = client.inside(lambda: socket.socket(type=kind))
    opened.settimeout(20)
    opened.connect((host, port))
    return opened


def ask(connection):
    connection.send(b"who\n")
    return connection.recv(100).decode().strip()


def over_udp(client, host, port):
    with connect(client, host, port, socket.SOCK_DGRAM) as flow, suppress(OSError):
        return ask(flow)
    return ""


def check_every_path(lan, attic):
    def is_settled():
        return all(over_udp(lan.client, node.address, 5000) == lan.client.address for node in lan.nodes)

    wait_for(is_settled, what="each node answers", timeout_s=90)
    wait_for(lambda: all(over_tcp(lan.client, node.address, 8000) for node in lan.nodes), what="Traefik serves", timeout_s=90)
    for client in (lan.client, lan.outside):
        seen = {"bound": over_tcp(client, attic.address, 8081)}
        for node in lan.nodes:
            with connect(client, node.address, 50200) as connection:
                seen[node.name, "range"] = ask(connection)
            seen[node.name, "tcp"] = over_tcp(client, node.address, 8080)
            seen[node.name, "udp"] = over_udp(client, node.address, 5000)
        assert seen == dict.fromkeys(seen, client.address)
        assert f"X_FORWARDED_FOR={client.address}" in get(client, attic.address, 80, "web")
    assert over_tcp(lan.outside, attic.address, 80, "web").startswith("10.213.")
    assert over_tcp(lan.client, attic.address, 7000).startswith("10.213.")
    # The relay, which serves while HAProxy has no direct path, keeps the address.
    assert re.fullmatch(f"{PLACEHOLDER}|{lan.outside.address}", over_tcp(lan.outside, attic.address, 7000))
    for place in ((attic.address, 80, "proxy"), *((node.address, 8000) for node in lan.nodes)):
        assert f"X_REAL_IP={lan.client.address}" in get(lan.client, *place), place
        assert get(lan.outside, *place) == "Forbidden", place
    for place in ((attic.address, 53), *((node.address, 50200) for node in lan.nodes)):
        assert over_udp(lan.client, *place) == lan.client.address, place
        assert re.fullmatch(PLACEHOLDER, over_udp(lan.outside, *place)), place
    assert re.fullmatch(PLACEHOLDER, over_tcp(lan.client, "[2001:db8::11]", 7000))
    listeners = [node.run("ss -Hltn sport = 8081").split()[3::5] for node in lan.nodes]
    assert listeners == [[f"{attic.address}:8081"], [], []]


def test_a_guest_sees_its_visitors_on_every_path():
    with home_lan() as lan:
        for name, image in IMAGES.items():
            lan.publish(name, image)
        attic = lan.add_node("attic", settings=('roles = ["ingress"]', 'ingress_proof = "off"', 'ingress_tcp = ["7000"]'))
        # As if the router forwarded every port to each node.
        lan.outside.run("ip route add default via 203.0.113.10")
        attic.run("ip address add 2001:db8::11/64 dev eth0 nodad")
        lan.client.run(f"ip address add {OUTSIDE_IPV6}/64 dev eth0 nodad")
        resolved = lan.stack.enter_context(attic.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)))
        resolved.bind(("127.0.0.53", 53))

        done = attic.formation("up", "--yes", cwd=(project := lan.project("shop", COMPOSE)))
        assert f"none of your running nodes has the address {TAILSCALE}" in done.stdout + done.stderr
        assert "cannot open" not in done.stdout + done.stderr
        # Without the mesh, it forwards on streams.
        cellar, shed = lan.add_node("cellar"), lan.add_node("shed", settings=('mesh = "off"',))
        check_every_path(lan, attic)
        assert "cannot open" not in attic.formation("plan", cwd=project).stdout

        other = lan.project("other", "services: {web: {image: whoami, ports: ['80:80', '9000:90', '50102:91']}}")
        with cellar.inside(lambda: socket.create_server(("", 9000))):
            plan = attic.formation("plan", cwd=other).stdout
        assert "attic cannot open port 80/tcp, because the ingress uses it" in plan
        assert "cellar cannot open port 9000/tcp, because another process uses it" in plan
        assert "shop-web also has port 50102/tcp" in plan
        assert "shed is not on the mesh" in plan

        with connect(lan.outside, cellar.address, 50200) as connection:
            assert ask(connection) == lan.outside.address
            attic.formation("vm", "migrate", "shop--vm", "--to", "cellar")
            assert ask(connection) == lan.outside.address
        check_every_path(lan, attic)

        shed.run(f"ip address add {TAILSCALE}/32 dev lo")
        lan.client.run(f"ip route add {TAILSCALE} via {shed.address}")
        wait_for(lambda: over_tcp(lan.client, TAILSCALE, 8081) == lan.client.address, what="the late address listens")

        # This policy puts the node's ports on the user-mode path.
        cellar.run("nft 'table inet strict { chain out { type filter hook output priority 0; policy drop; accept; }; }'")
        wait_for(lambda: over_udp(lan.outside, attic.address, 5000).startswith("192.88."), what="UDP is in user mode")
        assert over_udp(lan.outside, cellar.address, 5000) == over_tcp(lan.outside, cellar.address, 8080) == lan.outside.address
        for node in (cellar, attic):
            attic.formation("vm", "sleep", "shop--vm")
            assert over_tcp(lan.outside, node.address, 8080) == lan.outside.address

        cellar.stop_node()
        assert over_tcp(lan.outside, attic.address, 8080) == lan.outside.address
        attic.stop_node()
        assert re.fullmatch(PLACEHOLDER, over_tcp(lan.outside, attic.address, 7000))
        assert get(lan.outside, attic.address, 80, "proxy") == "Forbidden"
