"""Services with `network_mode: host` or a macvlan network are devices on the LAN: real Avahi, and real dnsmasq twice."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from functools import partial

import dns.message
import pytest
import trio

from formation.net.lan.probe import find_holder
from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import WHOAMI, Image
from tests.e2e.homelab.lan import HUB, MARKS, Device, Lan, Node, home_lan

pytestmark = [pytest.mark.deep("lan"), *MARKS]

DNSMASQ = Image(debian=("dnsmasq-base",), config={"Entrypoint": ["dnsmasq", "-d", "-R", "-l", "/tmp/leases"], "Cmd": []})
PLAYER = Image(
    debian=("avahi-daemon",),
    files={
        "/etc/passwd": "root:x:0:0::/root:/bin/sh\navahi:x:100:100::/:/bin/false\n",
        "/etc/group": "root:x:0:\navahi:x:100:\n",
        "/etc/avahi/avahi-daemon.conf": "[server]\nhost-name=player\nenable-dbus=no\nallow-interfaces=eth0\n",
        "/etc/avahi/services/player.service": (
            "<service-group><name>Player</name><service><type>_http._tcp</type><port>8200</port></service></service-group>"
        ),
        "/www/index.html": "Player",
    },
    config={"Cmd": ["sh", "-c", "httpd -p 8200 -h /www; exec avahi-daemon --no-chroot --no-rlimits"]},
)
MEDIA = """
services:
  player: {image: player, network_mode: host}
  web: {image: whoami, network_mode: host, environment: {EDITION: first}}
  broker: {image: whoami, environment: {ROLE: broker}, ports: ["127.0.0.1:1883:80"], networks: [back]}
  names: {image: dnsmasq, command: [--address=/box.test/192.0.2.7], ports: ["127.0.0.1:5335:53/udp"]}
networks: {back: {}}
"""
HOLE = """
services:
  dns:
    image: dnsmasq
    command: [--interface=eth0, --address=/ads.test/192.0.2.9, "--dhcp-range=192.168.1.200,192.168.1.200", --no-ping]
    cap_add: [NET_ADMIN]
    ports: ["53:53/udp"]
    networks: {lan: {ipv4_address: 192.168.1.53, mac_address: "02:42:c0:a8:01:35"}}
  admin: {image: whoami, environment: {ROLE: admin}, ports: ["8081:80"], networks: [lan, default]}
  store: {image: whoami, environment: {ROLE: store}, networks: {default: {ipv4_address: 172.30.0.5}}}
networks:
  default: {ipam: {config: [{subnet: 172.30.0.0/24}]}}
  lan:
    driver: macvlan
    driver_opts: {parent: enp3s0}
    ipam: {config: [{subnet: 192.168.1.0/24, gateway: 192.168.1.1, ip_range: 192.168.1.64/30}]}
"""


@pytest.fixture
def lan() -> Iterator[Lan]:
    with home_lan() as lan:
        lan.publish("whoami", WHOAMI)
        lan.publish("dnsmasq", DNSMASQ)
        DNSMASQ.extract(lan.directory / "dnsmasq")
        yield lan


def serve_dhcp(lan: Lan) -> None:
    options = "--port=0 --interface=lan --dhcp-range=192.168.1.100,192.168.1.150,2m"
    lan.router.start(f"exec dnsmasq -d -l /tmp/leases {options}", root=lan.directory / "dnsmasq")


def discover(client: Device) -> str:
    """Return the address that a web server announces by DNS-SD, if one answers."""
    with client.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as search:
        search.settimeout(3)
        search.sendto(dns.message.make_query("_http._tcp.local", "PTR").to_wire(), ("224.0.0.251", 5353))
        try:
            response = str(dns.message.from_wire(search.recv(2000)))
        except TimeoutError:
            return ""
    # A server that is still probing its names responds with only some of its records.
    found = re.search(r"player.local. .* A ([0-9.]+)", response)
    return found[1] if found else response


def get(client: Device, place: str) -> str:
    return client.run(f"curl -s -m 5 http://{place}", check=False)


def inside(node: Node, vm: str, script: str) -> str:
    return node.formation("vm", "exec", vm, "--", "timeout", "30", "sh", "-c", script, status=None).stdout


def lan_status(node: Node, vm: str) -> dict:
    return node.json("vm", "show", vm)["status"].get("lan", {})


def eventually(condition, what: str) -> None:
    wait_for(lambda: bool(condition()), what=what, timeout_s=90)


def test_a_media_server_on_the_host_network_is_discovered_also_after_a_move(lan: Lan) -> None:
    lan.publish("player", PLAYER)
    serve_dhcp(lan)
    attic, client = lan.add_node("attic"), lan.client
    host_network = attic.run("ip -4 address; ip route")
    printed = attic.formation("up", "--yes", cwd=lan.project("media", MEDIA))
    (address,) = lan_status(attic, "media-player")["addresses"]
    assert address in printed.stdout + printed.stderr
    eventually(lambda: discover(client) == address, "the client discovers the server")
    assert f"REMOTE_ADDR={client.address}" in get(client, address)
    assert f"src {address}" in inside(attic, "media-web", "ip route get 198.51.100.1")
    assert "{}" in inside(attic, "media-web", f"wget -qO- http://{HUB}/v2/")
    assert " 0% packet loss" in client.run(f"busybox ping -c 1 -s 4000 {address}", root=lan.directory / "dnsmasq")
    assert attic.run("ip -4 address; ip route") == host_network

    assert "Player" in inside(attic, "media-web", "wget -qO- http://127.0.0.1:8200/")
    assert "ROLE=broker" in inside(attic, "media-web", "wget -qO- http://localhost:1883/")
    assert "192.0.2.7" in inside(attic, "media-web", "nslookup -type=a box.test 127.0.0.1:5335")
    assert not get(client, f"{address}:1883")
    assert "EDITION=first" in get(client, attic.address)
    eventually(lambda: "Player" in get(client, f"{attic.address}:8200"), "the old URL answers")
    assert "Player" in inside(attic, "media-broker", "wget -qO- http://172.17.0.1:8200/")
    assert f"http://{address}:8200/" in attic.formation("app", "show", "media").stdout

    attic.formation("up", cwd=lan.project("media", MEDIA.replace("first", "second")))
    assert "EDITION=second" in get(client, address)
    attic.stop_node()
    assert discover(client) == address
    attic.start_node()
    cellar = lan.add_node("cellar")
    eventually(lambda: lan.router.log.read_text().count("DHCPACK") > 1, "the lease is renewed after half of its time")
    attic.formation("vm", "migrate", "media--vm", "--to", "cellar")
    eventually(lambda: discover(client) == address, "the client discovers the moved server")
    for node in (attic, cellar):
        eventually(lambda node=node: "Player" in get(client, f"{node.address}:8200"), f"{node.name} answers")

    attic.formation("app", "deny", "media", "lan-address")
    eventually(lambda: not discover(client) and not get(client, f"{attic.address}:8200"), "it has left the LAN")
    assert "formation app allow media lan-address" in attic.formation("app", "show", "media").stdout
    assert "EDITION=second" in get(client, cellar.address)
    assert "{}" in inside(attic, "media-web", f"wget -qO- http://{HUB}/v2/")


def test_a_dhcp_and_name_server_on_a_macvlan_network_serves_the_lan(lan: Lan) -> None:
    attic, client, tools = lan.add_node("attic"), lan.client, lan.directory / "dnsmasq"

    def resolves() -> bool:
        return "192.0.2.9" in client.run("nslookup -type=a ads.test 192.168.1.53", root=tools, check=False)

    project = lan.project("hole", HOLE)
    refused = attic.formation("up", cwd=project, status=None)
    assert refused.returncode
    assert "--yes" in refused.stderr
    lan.nas.run("ip address add 192.168.1.64/24 dev eth0")
    attic.formation("up", "--yes", cwd=project)
    eventually(resolves, "it answers at its fixed address")
    assert lan_status(attic, "hole-dns")["addresses"] == ["192.168.1.53"]
    assert "02:42:c0:a8:01:35" in client.run("ip neighbour")
    assert "has 192.168.1.64" in attic.formation("app", "show", "hole").stdout
    lan.nas.run("ip address del 192.168.1.64/24 dev eth0")
    eventually(lambda: "ROLE=admin" in get(client, "192.168.1.64"), "it takes the address once that is free")
    assert "ROLE=store" in inside(attic, "hole-admin", "wget -qO- http://172.30.0.5/")
    attic.formation("vm", "restart", "hole-dns")
    eventually(resolves, "it answers after a restart")
    assert "lease of 192.168.1.200" in client.run("udhcpc -fnq -s /bin/true 2>&1", root=tools)

    # The client has the only address of the first app's DHCP range.
    attic.formation("up", "--yes", cwd=lan.project("tunnel", "services: {web: {image: whoami, network_mode: host}}"))
    assert "no DHCP server answers" in attic.formation("app", "show", "tunnel").stdout
    assert "ROLE=admin" in inside(attic, "tunnel-web", "wget -qO- http://127.0.0.1:8081/")
    serve_dhcp(lan)
    eventually(lambda: lan_status(attic, "tunnel-web").get("addresses"), "a late DHCP server is found")
    assert "ROLE=admin" in inside(attic, "tunnel-web", "wget -qO- http://192.168.1.64/")

    attic.cut_power()
    attic.unplug()
    attic.start_node()
    eventually(lambda: "not connected" in lan_status(attic, "hole-dns").get("problem", ""), "it notices the cable")
    assert "not connected" in str(attic.formation("plan", cwd=project, status=None))
    attic.plug()
    eventually(resolves, "it answers after a reboot with a late link")
    # A node that took the app over would ask in the same way.
    assert client.inside(lambda: trio.run(partial(find_holder, "eth0", mac="02:42:c0:a8:01:35", address="")))
    assert "02:42:c0:a8:01:35" in attic.run("bridge fdb show")
    attic.formation("down", "--yes", cwd=project)
    eventually(lambda: "02:42:c0:a8:01:35" not in attic.run("bridge fdb show"), "its macvlan is removed")

    attic.formation("app", "clone", "tunnel", "copy")
    assert "192.168.1." not in (addresses := inside(attic, "copy-web", "ip address"))
    assert "eth0" in addresses
