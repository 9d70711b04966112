"""A service behind a WireGuard client, and a WireGuard server. Their peer is wireguard-go on the machine outside."""

import os
import socket
import subprocess
import threading
import time
from contextlib import suppress

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import WHOAMI, Image
from tests.e2e.homelab.lan import MARKS, OUTSIDE_ADDRESS, PUBLIC_ADDRESS, home_lan

pytestmark = [pytest.mark.deep("modules"), *MARKS]
# As in linuxserver/wireguard, because /proc/sys is read-only.
START = """#!/bin/bash -e
sed -i /src_valid_mark/d /usr/bin/wg-quick
echo RESTARTCMD=: >>/etc/resolvconf.conf
resolvconf -a control </etc/resolv.conf 2>/dev/null || :
resolvconf -u
echo "$CONFIG" >/tmp/wg0.conf
while [ -e /hold ]; do sleep 15; done
wg-quick up /tmp/wg0.conf
trap 'wg-quick down /tmp/wg0.conf; sleep 2; exit' TERM
trap 'exit 1' USR1
echo $$ >/tmp/pid
sleep 86400 & wait
"""
# The firewall admits the networks that gluetun does. Creating its chains and its set fails if an earlier run has left them.
KILL_SWITCH = """#!/bin/sh -e
ip route add 192.168.0.0/16 via $(ip route | awk '/default/ {print $3}')
iptables-nft -N once; ip6tables-legacy -N once; ipset create once hash:ip; ip rule add to 192.0.2.1 priority 7
{
    printf '*filter\\n:INPUT DROP\\n:OUTPUT DROP\\n'
    for chain in 'INPUT -i' 'OUTPUT -o'; do
        echo "-A $chain lo -j ACCEPT"
        echo "-A $chain + -m conntrack --ctstate ESTABLISHED -j ACCEPT"
    done
    ip route | grep -v via | while read network _ link _; do
        echo "-A INPUT -i $link -d $network -j ACCEPT"
        echo "-A OUTPUT -o $link -s $(ip -4 -br address show $link | awk -F '[ /]+' '{print $3}') -d $network -j ACCEPT"
    done
    printf -- '-N once\\n-A OUTPUT -o wg0 -j ACCEPT\\n-A OUTPUT -p udp --dport 51820 -j ACCEPT\\nCOMMIT\\n'
} | sed 's/DROP$/DROP [0:0]/' | iptables-legacy-restore -n
"""
# It starts no programs, which would keep an emulated guest busy.
CHATTER = rf"""#!/bin/bash
trap exit TERM
httpd -p 0.0.0.0:80 -h /www
exec <> <(:) 2>/dev/null
until read -t 0.5; do
    echo canary >/dev/udp/{OUTSIDE_ADDRESS}/9
    printf 'id\1\0\0\1\0\0\0\0\0\0\6canary\7example\3org\0\0\1\0\1' >/dev/udp/127.0.0.11/53
done
"""
WIREGUARD = Image(
    debian=("bash", "iproute2", "ipset", "iptables", "nftables", "openresolv", "wireguard-tools"),
    files={"/bin/start": START, "/bin/kill-switch": KILL_SWITCH, "/bin/chatter": CHATTER, **WHOAMI.files},
    config={"Cmd": ["start"]},
)
CLIENT = """
services:
  vpn:
    image: wireguard
    restart: always
    cap_add: [NET_ADMIN]
    sysctls: [net.ipv4.conf.all.src_valid_mark=1]
    ports: ['8080:80']
    networks: {{default: {{ipv4_address: 172.20.0.2}}, proxy: {{}}}}
    environment:
      VERSION: {version}
      CONFIG: |
        [Interface]
        PrivateKey = {key}
        Address = 172.30.0.2/32, fd30::2/128
        DNS = 172.30.0.1
        PostUp = kill-switch
        PreDown = iptables-legacy -P OUTPUT ACCEPT
        [Peer]
        PublicKey = {peer}
        Endpoint = 203.0.113.200:51820
        AllowedIPs = 0.0.0.0/0, ::/0
  app:
    image: wireguard
    command: chatter
    restart: always
    network_mode: service:vpn
    healthcheck: {{test: 'wget -qO /dev/null http://127.0.0.1/', interval: 20s}}
  other:
    image: whoami
    networks: {{default: {{ipv4_address: 172.20.0.3}}}}
networks:
  default: {{ipam: {{config: [subnet: 172.20.0.0/24]}}}}
  proxy: {{external: true}}
"""
PROXY = "services: {proxy: {image: whoami, networks: [proxy]}}\nnetworks: {proxy: {external: true}}"
SERVER = """
services:
  server:
    image: wireguard
    cap_add: [NET_ADMIN]
    ports: ['51820:51820/udp']
    {more}
    environment:
      CONFIG: |
        [Interface]
        PrivateKey = {key}
        Address = 172.31.0.1/24
        ListenPort = 51820
        PostUp = iptables-nft -t nat -A POSTROUTING -o {interface} -j MASQUERADE
        [Peer]
        PublicKey = {peer}
        AllowedIPs = 172.31.0.2
  wiki: {{image: whoami}}
"""
WG_EASY = """volumes: ["/lib/modules:/lib/modules:ro"]
    sysctls:
      - net.ipv4.ip_forward=1
      - net.ipv4.conf.all.src_valid_mark=1
      - net.ipv6.conf.all.disable_ipv6=0
      - net.ipv6.conf.all.forwarding=1
      - net.ipv6.conf.default.forwarding=1"""


@pytest.fixture
def attic():
    with home_lan() as lan:
        lan.publish("wireguard", WIREGUARD)
        lan.publish("whoami", WHOAMI)
        site = WHOAMI.extract(lan.directory / "site")
        for device in (lan.outside, lan.nas):
            device.start("httpd -f -p 0.0.0.0:80 -h /www", root=site)
        # Loading a module interrupts every vCPU, which is very slow when they are emulated on a busy host.
        node = lan.add_node("attic", settings=["vcpus = 1"])
        yield node
        for vm in node.json("vm", "list"):
            node.formation("vm", "logs", vm["spec"]["name"], status=None)


def start_peer(device, address, peer_settings):
    """Return the keys for the other end's configuration, and the interface."""
    own, other = (subprocess.check_output(("wg", "genkey"), text=True).strip() for _ in range(2))
    public = {key: subprocess.check_output(("wg", "pubkey"), input=key, text=True).strip() for key in (own, other)}
    # The control sockets of all namespaces are in one directory.
    name = f"wg{os.getpid()}"
    process = device.start(f"exec wireguard-go -f {name}")
    device.lan.stack.callback(process.wait)
    device.lan.stack.callback(process.terminate)
    device.run(f"""
        until wg show {name}; do sleep 0.2; done
        echo {own} | wg set {name} private-key /dev/stdin listen-port 51820 peer {public[other]} {peer_settings}
        ip address add {address} dev {name}
        ip link set {name} up
    """)
    return {"key": other, "peer": public[own]}, name


def capture_leaks(lan):
    """Return a list that gets the destination port of each datagram on the LAN that has `canary` in plain text."""
    tap = lan.stack.enter_context(lan.router.inside(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)))
    lan.router.inside(lambda: tap.bind(("lan", 0x0800)))
    ports = []

    def read():
        with suppress(OSError):
            while packet := tap.recv(256):
                if packet[9] == socket.IPPROTO_UDP and b"canary" in packet.lower():
                    ports.append(int.from_bytes(packet[22:24]))

    threading.Thread(target=read, daemon=True).start()
    return ports


def inside(node, vm, script, *, status=0):
    return node.formation("vm", "exec", vm, "--", "sh", "-ec", script, status=status).stdout


def eventually(text, read):
    wait_for(lambda: text in read() or time.sleep(2), what=f"the output has {text}", timeout_s=180)


def await_start(node, vm):
    eventually("/tmp/pid", lambda: inside(node, vm, "sleep 3; ls /tmp/pid", status=None))


def crash(node, vm):
    await_start(node, vm)
    inside(node, vm, "read pid </tmp/pid; rm /tmp/pid; kill -USR1 $pid", status=None)
    await_start(node, vm)


def test_a_service_behind_a_vpn_is_reachable_and_never_leaks(attic):
    lan = attic.lan
    keys, interface = start_peer(lan.outside, "172.30.0.1/24", "allowed-ips 172.30.0.2,fd30::2")
    lan.outside.run(f"ip address add fd30::1/64 dev {interface}")
    leaks = capture_leaks(lan)

    def assert_tunnelled():
        fetch = f"timeout 15 wget -qO- http://{OUTSIDE_ADDRESS}/ | grep REMOTE_ADDR"
        eventually("REMOTE_ADDR=172.30.0.2", lambda: inside(attic, "media-app", fetch, status=None))
        eventually("REMOTE_ADDR", lambda: lan.client.run(f"curl -sm15 http://{attic.address}:8080/", check=False))
        assert "172.30.0.1" in inside(attic, "media-app", "ping -c1 fd30::1; cat /etc/resolv.conf")
        assert not leaks

    def assert_connected():
        for vm, host in (("front-proxy", "vpn"), ("media-other", "172.20.0.2"), ("media-app", "172.20.0.3")):
            inside(attic, vm, f"timeout 20 wget -qO /dev/null http://{host}/")

    def assert_silent():
        inside(attic, "media-app", "sleep 8; grep chatter /proc/1/comm")
        assert not leaks

    project = lan.project("media", CLIENT.format(version=1, **keys))
    attic.formation("up", "--yes", cwd=project)
    await_start(attic, "media-vpn")
    assert_tunnelled()
    assert "dev eth" not in inside(attic, "media-vpn", "ip -6 route list table all")
    attic.formation("up", cwd=lan.project("front", PROXY))
    assert_connected()

    # The tunnel fails. Only the kill switch protects the VPN's own container, which shows that the capture works.
    send = f"bash -c 'echo canary >/dev/udp/{OUTSIDE_ADDRESS}/7'"
    inside(attic, "media-vpn", f"ip link delete wg0; ! {send}")
    assert_silent()
    inside(attic, "media-vpn", "iptables-legacy -P OUTPUT ACCEPT")
    assert_silent()
    inside(attic, "media-vpn", f"{send}; timeout 2 nslookup canary.example.net 127.0.0.11 || sleep 10")
    assert set(leaks) == {7, 53}
    leaks.clear()

    crash(attic, "media-vpn")
    assert_tunnelled()
    assert_connected()
    attic.formation("down", cwd=lan.project("front", PROXY))

    attic.formation("compose", "stop", "vpn", cwd=project)
    assert_silent()
    assert "no internet until" in attic.formation("vm", "logs", "media-app").stdout
    attic.formation("compose", "start", "vpn", cwd=project)
    assert_tunnelled()

    attic.formation("up", cwd=lan.project("media", CLIENT.format(version=2, **keys)))
    assert_tunnelled()

    # After a power cut, the VPN is slow to start.
    inside(attic, "media-vpn", "touch /hold; sync")
    attic.cut_power()
    attic.start_node()
    eventually("chatter", lambda: inside(attic, "media-app", "cat /proc/1/comm", status=None))
    assert_silent()
    inside(attic, "media-vpn", "rm /hold")
    assert_tunnelled()


@pytest.mark.parametrize(
    ("more", "masqueraded"),
    [(WG_EASY, "eth0"), ("x-formation: {vm: own}", "eth+")],
    ids=["like wg-easy", "like linuxserver in its own VM"],
)
def test_a_server_leads_its_peers_to_the_internet_the_lan_and_other_services(attic, more, masqueraded):
    lan, phone = attic.lan, attic.lan.client
    keys, interface = start_peer(phone, "172.31.0.2/24", f"endpoint {attic.address}:51820 allowed-ips 0.0.0.0/0")
    phone.run(f"ip route replace default dev {interface}; ip route add {lan.nas.address} dev {interface}")
    attic.formation("up", "--yes", cwd=lan.project("home", SERVER.format(more=more, interface=masqueraded, **keys)))
    wiki = inside(attic, "home-wiki", "hostname -i").strip()

    def assert_serves():
        eventually(f"REMOTE_ADDR={PUBLIC_ADDRESS}", lambda: phone.run(f"curl -sm15 http://{OUTSIDE_ADDRESS}/", check=False))
        assert f"REMOTE_ADDR={attic.address}" in phone.run(f"curl -sSm20 http://{lan.nas.address}/")
        eventually("HOSTNAME=home-wiki", lambda: phone.run(f"curl -sm15 http://{wiki}/", check=False))

    assert_serves()
    # The next run would fail if it found this one's interface.
    crash(attic, "home-server")
    assert_serves()
    assert "already exists" not in attic.formation("vm", "logs", "home-server").stdout
