"""The kernel path of published ports, tested by packets between a client, a host, a mesh namespace and fake guests."""

from __future__ import annotations

import fcntl
import json
import os
import pickle
import secrets
import select
import socket
import struct
import subprocess
import sys
import time
from array import array
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address
from pathlib import Path

import pytest
import trio

from formation.core.spec import PortMap
from formation.net.config.acl import Networks
from formation.net.config.egress import EgressTarget, HostNetwork, permitted_rules
from formation.net.config.firewall import tap_of
from formation.net.config.ipam import node_prefix, vm_prefix
from formation.net.config.port_rules import LOCAL_CLIENT_IPV4, LOCAL_CLIENT_IPV6, Guest, Publication, StandbyPort
from formation.net.linux.namespace import make_namespace, open_socket, remove_namespace
from tests.unit.net.ends import End, address
from tests.unit.net.guests import add_address, family_of, guest, pings, run
from tests.unit.net.mesh_values import ANN, IPV4_RANGE, NETWORK, ipv4_of, member, vm, vm_id
from tests.unit.net.wireguard.contract import free_port

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="creates network namespaces")]

HOST4, HOST6, CLIENT4, CLIENT6 = "203.0.113.1", "2001:db8::1", "203.0.113.9", "2001:db8::9"
LAN_CLIENT = "192.168.7.9"
TCP, UDP = PortMap(80, "tcp", 8080), PortMap(5300, "udp", 8053)
DEADLINE_S = 60.0
# How long a packet that must not arrive is waited for.
SILENCE_S = 0.4
SIOCETHTOOL, ETHTOOL_STXCSUM = 0x8946, 0x17

# Stands in for the node, whose threads must all be in the host's namespace.
NODE = """
import pickle, sys, trio
from pathlib import Path
from formation.core.errors import HostError
from formation.net.host import kernel_ports

def list_connections(ports, original=kernel_ports._accepted_connections):
    found = original(ports)
    if pauses:
        print("listed", flush=True)
        pickle.load(sys.stdin.buffer)
    return found

kernel_ports._accepted_connections = list_connections
ports = kernel_ports.KernelPorts(Path(sys.argv[1]))
while sys.stdin.buffer.peek():
    wanted, pauses = pickle.load(sys.stdin.buffer)
    try:
        trio.run(ports.apply, wanted) if wanted else trio.run(ports.remove)
        print(flush=True)
    except HostError as error:
        print(error.message, flush=True)
"""
# Docker's forward policy, ufw's input chain, and firewalld's IPv6 reverse path filter.
FIREWALL = """
table inet wall {
  chain forward { type filter hook forward priority filter; policy drop; }
  chain spoofed { type filter hook prerouting priority filter + 10
    icmpv6 type nd-neighbor-solicit accept
    meta nfproto ipv6 iif != lo fib saddr . iif oif missing drop
  }
  chain input { type filter hook input priority filter + 10; policy drop
    iif lo accept
    meta l4proto icmpv6 accept
    ct state established,related accept
    ct state invalid drop
    tcp dport { 80, 8080 } tcp flags syn accept
    udp dport 8053 accept
  }
}
table ip translation {
  chain arriving { type nat hook prerouting priority dstnat; tcp dport 80 redirect to 8080; }
}
"""


def guest_of(letter: str, *ports: PortMap) -> Guest:
    return Guest(tap=tap_of(vm_id(letter)), ipv4=ipv4_of(vm_id(letter)), ipv6=IPv6Address(address(letter)), ports=ports)


EVERYWHERE = Publication(
    guests=(guest_of("a", TCP, UDP),),
    ipv4=IPv4Address("0.0.0.0"),
    ipv6=IPv6Address("::"),
    mesh_ipv4=IPV4_RANGE,
    mesh_ipv6=(vm_prefix(NETWORK), node_prefix(NETWORK)),
    source=IPv4Address(HOST4),
    own=(IPv4Address(HOST4),),
    lans=(IPv4Interface("198.51.100.1/24"), IPv4Interface(f"{HOST4}/24")),
)


@dataclass(frozen=True, kw_only=True)
class Lab:
    client: Path
    host: Path
    mesh: Path
    guests: dict[str, Path]
    node: subprocess.Popen[bytes]

    def publish(self, wanted: Publication | None, *, pauses: bool = False) -> str:
        """Apply a publication, and return the error, if any. After a pause, which returns "listed", another call goes on."""
        assert self.node.stdin is not None
        assert self.node.stdout is not None
        self.node.stdin.write(pickle.dumps((wanted, pauses)))
        self.node.stdin.flush()
        line = self.node.stdout.readline()
        assert line, "the node has crashed"
        return line.decode().strip()

    def host_errors(self) -> dict[str, int]:
        names = ("TcpInErrs", "TcpExtTCPSYNChallenge", "UdpInErrors", "IpForwDatagrams")
        counts = json.loads(run(self.host, "nstat", "-aszj", *names).stdout)["kernel"]
        assert counts.keys() == set(names)
        # On any path, a client on the host counts a retransmitted SYN-ACK as an error.
        counts["TcpInErrs"] -= counts.pop("TcpExtTCPSYNChallenge")
        return {name: count for name, count in counts.items() if count}

    def host_configuration(self) -> list[str]:
        shown = ("ip -o addr", "ip route show table all", "ip -6 route show table all", "ip rule", "ip -br link")
        listed = run(self.host, "sh", "-c", "; ".join((*shown, "nft list ruleset", "sysctl -a -r '^net.ipv[46].conf'")))
        return listed.stdout.splitlines()


@contextmanager
def make_lab(end: End) -> Iterator[Lab]:
    name, mesh = "fmp" + secrets.token_hex(4), end.fabric.namespace
    with ExitStack() as stack:
        client, host = (make_namespace(name + side) for side in "ch")
        for namespace in (client, host):
            stack.callback(remove_namespace, namespace.name)
        run(host, "ip", "link", "add", "wire", "type", "veth", "peer", "name", "wire", "netns", client.name)
        for namespace, ipv4, other in ((host, HOST4, CLIENT4), (client, CLIENT4, HOST4)):
            script = f"""
                sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.ip_forward=0 net.ipv6.conf.wire.accept_dad=0
                ip link set lo up; ip link set wire up; ip addr add {ipv4}/24 dev wire
                ip route add default via {other}"""
            run(namespace, "sh", "-ec", script)
        for namespace, own in ((host, f"{HOST6}/64"), (client, f"{CLIENT6}/64"), (client, LAN_CLIENT)):
            add_address(namespace, own, "wire")
        # The kernel configures IPv6 up to a second after a link has come up.
        deadline_s = time.monotonic() + DEADLINE_S
        for namespace in (host, client):
            while "local fe80:" not in run(namespace, "ip", "-6", "route", "show", "table", "local").stdout:
                assert time.monotonic() < deadline_s, "the link has no link-local address"
                time.sleep(0.05)
        guests = {}
        for letter in "ab":
            each = guest_of(letter)
            prefix = str(vm_prefix(NETWORK))
            guests[letter] = stack.enter_context(
                guest(
                    name + letter + "g",
                    tap=each.tap,
                    namespace=mesh,
                    address=str(each.ipv6),
                    prefix=prefix,
                    ipv4=str(each.ipv4),
                )
            )
            run(guests[letter], "ip", "-6", "route", "add", "default", "via", "fe80::1", "dev", "eth1")
        command = ("nsenter", f"--net={host}", sys.executable, "-c", NODE, str(mesh))
        node = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        yield Lab(client=client, host=host, mesh=mesh, guests=guests, node=node)


@pytest.fixture
async def lab(request: pytest.FixtureRequest) -> AsyncIterator[Lab]:
    end = End(member(1, port=free_port()), Networks(), vm_mbit=getattr(request, "param", 0))
    try:
        # A new namespace inherits this from a host with wg-quick.
        marks = (f"net.ipv4.conf.{scope}.src_valid_mark=1" for scope in ("all", "default"))
        run(make_namespace(end.fabric.namespace.name), "sysctl", "-qw", *marks)
        await end.follow([end.who], [vm(letter, ANN, end.who.node_id) for letter in "ab"])
        with make_lab(end) as made:
            yield made
    finally:
        await end.fabric.remove()


def bound(namespace: Path, kind: int, host: str, port: int = 0) -> socket.socket:
    opened = open_socket(namespace, family_of(host), kind)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    opened.settimeout(DEADLINE_S)
    opened.bind((host, port))
    return opened


def listener(namespace: Path, host: str, port: int) -> socket.socket:
    opened = bound(namespace, socket.SOCK_STREAM, host, port)
    opened.listen()
    return opened


def any_address(like: str) -> str:
    return "::" if ":" in like else "0.0.0.0"


def tcp_peer(lab: Lab, origin: Path, target: str, *, source: str = "", size: int = 200_000) -> str:
    """Exchange data with the guest in both directions, close the connection, and return the address that the guest saw."""
    data = os.urandom(size)
    with (
        listener(lab.guests["a"], any_address(target), TCP.guest_port) as server,
        bound(origin, socket.SOCK_STREAM, source or any_address(target)) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        client.connect((target, TCP.host_port))
        accepted, peer = server.accept()
        with accepted:
            accepted.settimeout(DEADLINE_S)
            for sender, receiver in ((client, accepted), (accepted, client)):
                with receiver.makefile("rb") as stream:
                    received = pool.submit(stream.read)
                    sender.sendall(data)
                    sender.shutdown(socket.SHUT_WR)
                    assert received.result() == data
    return str(peer[0])


def udp_peer(lab: Lab, client: socket.socket, target: str, *, size: int = 100, letter: str = "a") -> str:
    """Exchange a datagram with a guest, and return the address that the guest saw."""
    data = os.urandom(size)
    with bound(lab.guests[letter], socket.SOCK_DGRAM, any_address(target), UDP.guest_port) as server:
        client.sendto(data, (target, UDP.host_port))
        request = receive(server)
        assert request is not None, (target, size)
        server.sendto(request[0], request[1])
        reply, sender = client.recvfrom(size + 1)
    assert (reply, sender[:2]) == (data, (target, UDP.host_port))
    return request[1][0]


def receive(server: socket.socket) -> tuple[bytes, tuple[str, int]] | None:
    try:
        return server.recvfrom(1 << 16)
    except TimeoutError:
        return None


def connects(origin: Path, target: str, port: int, *, source: str = "", source_port: int = 0) -> bool:
    with bound(origin, socket.SOCK_STREAM, source or any_address(target), source_port) as client:
        client.settimeout(SILENCE_S)
        return client.connect_ex((target, port)) == 0


@pytest.mark.parametrize("host", [HOST4, "0.0.0.0"])
@pytest.mark.parametrize("others", [(), (guest_of("b", PortMap(81, "tcp", 8081)),)], ids=["alone", "beside a published port"])
async def test_a_standby_port_is_served_only_while_no_process_has_it(lab: Lab, host: str, others: tuple[Guest, ...]) -> None:
    standby = tuple(StandbyPort(IPv4Address(host), port) for port in (TCP, UDP))
    assert lab.publish(replace(EVERYWHERE, guests=(replace(guest_of("a"), standby=standby), *others))) == ""
    with bound(lab.client, socket.SOCK_DGRAM, LAN_CLIENT) as client:
        assert (tcp_peer(lab, lab.client, HOST4), udp_peer(lab, client, HOST4, size=1400)) == (CLIENT4, LAN_CLIENT)
        with listener(lab.guests["a"], "0.0.0.0", TCP.guest_port):
            assert connects(lab.host, "127.0.0.1", TCP.host_port) == (host != HOST4)
        with listener(lab.host, host, TCP.host_port) as tcp, bound(lab.host, socket.SOCK_DGRAM, host, UDP.host_port) as udp:
            assert connects(lab.client, HOST4, TCP.host_port)
            tcp.accept()[0].close()
            client.sendto(b"?", (HOST4, UDP.host_port))
            assert udp.recv(1) == b"?"
        assert udp_peer(lab, client, HOST4) == LAN_CLIENT


@pytest.mark.parametrize("firewall", ["", FIREWALL], ids=["open", "firewalled"])
async def test_guest_sees_its_clients_and_the_host_stays_as_it_was(lab: Lab, firewall: str) -> None:
    run(lab.host, "nft", firewall or "list ruleset")
    before = lab.host_configuration()
    assert lab.publish(EVERYWHERE) == ""
    during = lab.host_configuration()
    assert set(before) <= set(during)
    own_link = "fp" + lab.mesh.name[2:]
    assert [line for line in run(lab.host, "ip", "-o", "addr").stdout.splitlines() if own_link in line] == []

    for origin, target, seen in (
        (lab.client, HOST4, CLIENT4),
        (lab.client, HOST6, CLIENT6),
        (lab.host, HOST4, HOST4),
        (lab.host, HOST6, HOST6),
        (lab.host, "127.0.0.1", str(LOCAL_CLIENT_IPV4)),
        (lab.host, "::1", str(LOCAL_CLIENT_IPV6)),
    ):
        assert tcp_peer(lab, origin, target) == seen
        for size in (100, 1400, 5000):
            with bound(origin, socket.SOCK_DGRAM, any_address(target)) as client:
                assert udp_peer(lab, client, target, size=size) == seen
    assert lab.host_errors() == {}

    assert lab.publish(None) == ""
    assert lab.host_configuration() == before


@pytest.mark.parametrize("ecn", [0, 1])
async def test_the_host_counts_no_errors_when_it_verifies_checksums(lab: Lab, ecn: int) -> None:
    """Behind a veth it otherwise verifies only rare packets, such as an acknowledgement from a socket in TIME_WAIT."""
    run(lab.client, "sysctl", "-qw", f"net.ipv4.tcp_ecn={ecn}")
    request = array("I", (ETHTOOL_STXCSUM, 0))
    with bound(lab.client, socket.SOCK_DGRAM, CLIENT4) as control:
        fcntl.ioctl(control, SIOCETHTOOL, struct.pack("16sP16x", b"wire", request.buffer_info()[0]))
    assert lab.publish(replace(EVERYWHERE, guests=(guest_of("a", TCP),))) == ""
    assert [tcp_peer(lab, lab.client, target) for target in (HOST4, HOST6)] == [CLIENT4, CLIENT6]
    assert lab.host_errors() == {}


@pytest.mark.parametrize("flag", ["syn", "fin"])
async def test_the_host_counts_no_errors_when_the_guest_repeats_a_packet(lab: Lab, flag: str) -> None:
    run(lab.host, "nft", FIREWALL)
    chain = f"chain out {{ type filter hook output priority 0; tcp flags {flag} dup to ip daddr; }}"
    run(lab.guests["a"], "nft", f"table ip repeat {{ {chain}; }}")
    assert lab.publish(EVERYWHERE) == ""
    for target in (HOST4, "127.0.0.1"):
        tcp_peer(lab, lab.host, target)
    assert lab.host_errors() == {}


async def test_the_hosts_firewall_and_nat_still_apply(lab: Lab) -> None:
    run(lab.host, "nft", FIREWALL)
    assert lab.publish(replace(EVERYWHERE, guests=(guest_of("a", TCP), guest_of("b", PortMap(80, "tcp", 8081))))) == ""
    with listener(lab.guests["b"], "0.0.0.0", 80):
        assert not connects(lab.client, HOST4, 8081)
        with bound(lab.host, socket.SOCK_STREAM, HOST4) as local:
            local.connect((HOST4, 8081))
    # A redirected connection goes to the hypervisor's listener.
    with listener(lab.host, "0.0.0.0", 8080) as hypervisor, bound(lab.client, socket.SOCK_STREAM, CLIENT4) as client:
        client.connect((HOST4, 80))
        hypervisor.accept()[0].close()

    run(lab.host, "nft", "add chain inet wall output { type filter hook output priority filter; policy drop; }")
    assert "drops outgoing packets" in lab.publish(EVERYWHERE)


async def test_a_loopback_address_is_not_reachable_from_outside(lab: Lab) -> None:
    assert lab.publish(replace(EVERYWHERE, ipv4=IPv4Address("127.0.0.1"), ipv6=None, source=None)) == ""
    assert tcp_peer(lab, lab.host, "127.0.0.1") == str(LOCAL_CLIENT_IPV4)
    with listener(lab.guests["a"], "::", TCP.guest_port):
        assert not any(connects(lab.client, target, TCP.host_port) for target in (HOST4, HOST6))


async def test_no_client_appears_with_a_mesh_address(lab: Lab) -> None:
    assert lab.publish(EVERYWHERE) == ""
    other = guest_of("b")
    for own in (other.ipv4, "240.0.0.1", other.ipv6):
        add_address(lab.client, str(own), "wire")
    assert tcp_peer(lab, lab.client, HOST4, source=str(other.ipv4)) == str(LOCAL_CLIENT_IPV4)
    with bound(lab.guests["a"], socket.SOCK_DGRAM, "::", UDP.guest_port) as server:
        for source, target in ((str(other.ipv6), HOST6), ("240.0.0.1", HOST4), (CLIENT6, HOST6)):
            with bound(lab.client, socket.SOCK_DGRAM, source) as client:
                client.sendto(b"x", (target, UDP.host_port))
        assert server.recvfrom(1)[1][0] == CLIENT6
        server.settimeout(SILENCE_S)
        assert receive(server) is None


async def test_a_guest_sends_only_replies_and_datagrams_that_the_egress_policy_allows(lab: Lab) -> None:
    rules = permitted_rules(["lan:7002", "host:7003"], HostNetwork(own=(IPv4Address(HOST4),)))
    guests = tuple(replace(each, rules=rules) for each in EVERYWHERE.guests)
    assert lab.publish(replace(EVERYWHERE, guests=guests, allowed=(EgressTarget(IPv4Network(LAN_CLIENT), 7001),))) == ""
    sender = lab.guests["a"]
    for namespace, target in ((lab.host, HOST4), (lab.host, HOST6), (lab.client, CLIENT4), (lab.client, CLIENT6)):
        with listener(namespace, target, 7000):
            assert not connects(sender, target, 7000, source_port=TCP.guest_port)

    for namespace, target, port, source_port, passes in (
        (lab.client, CLIENT4, 7000, UDP.guest_port, True),
        (lab.client, LAN_CLIENT, 7001, UDP.guest_port, True),
        (lab.client, LAN_CLIENT, 7002, UDP.guest_port, True),
        (lab.host, HOST4, 7002, UDP.guest_port, False),
        (lab.client, CLIENT4, 7000, UDP.guest_port + 1, False),
        (lab.client, LAN_CLIENT, 7000, UDP.guest_port, False),
        (lab.client, CLIENT6, 7000, UDP.guest_port, False),
        (lab.host, HOST4, 7000, UDP.guest_port, False),
    ):
        with (
            bound(namespace, socket.SOCK_DGRAM, target, port) as server,
            bound(sender, socket.SOCK_DGRAM, any_address(target), source_port) as client,
        ):
            server.settimeout(DEADLINE_S if passes else SILENCE_S)
            client.sendto(b"out", (target, port))
            assert receive(server) == ((b"out", (HOST4, UDP.host_port)) if passes else None), (target, port)
            if passes:
                server.sendto(b"back", (HOST4, UDP.host_port))
                assert client.recvfrom(9) == (b"back", (target, port))


@pytest.mark.parametrize("target", ["203.0.113.255", "255.255.255.255"])
async def test_a_broadcast_reaches_a_udp_port_and_is_answered_from_the_hosts_address(lab: Lab, target: str) -> None:
    with (
        bound(lab.guests["a"], socket.SOCK_DGRAM, "0.0.0.0", UDP.guest_port) as server,
        bound(lab.client, socket.SOCK_DGRAM, CLIENT4) as client,
    ):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        assert lab.publish(replace(EVERYWHERE, ipv4=IPv4Address(HOST4))) == ""
        client.sendto(b"not for a port that is bound to one address", (target, UDP.host_port))
        await trio.sleep(SILENCE_S)
        assert lab.publish(EVERYWHERE) == ""
        client.sendto(b"who is there?", (target, UDP.host_port))
        assert server.recvfrom(100) == (b"who is there?", client.getsockname())
        server.sendto(b"a guest", client.getsockname())
        assert client.recvfrom(100) == (b"a guest", (HOST4, UDP.host_port))
    assert lab.host_errors() == {}


async def test_traffic_between_vms_is_not_tracked(lab: Lab) -> None:
    assert lab.publish(EVERYWHERE) == ""
    publisher = guest_of("a")
    assert all(pings(lab.guests["b"], str(target), tries=100) for target in (publisher.ipv4, publisher.ipv6))
    count = ("sysctl", "-n", "net.netfilter.nf_conntrack_count")
    assert run(lab.mesh, *count).stdout.strip() == "0"
    tcp_peer(lab, lab.client, HOST4)
    assert run(lab.mesh, *count).stdout.strip() == "1"


async def test_a_udp_flow_follows_its_port_to_another_guest(lab: Lab) -> None:
    with bound(lab.client, socket.SOCK_DGRAM, CLIENT4) as client:
        for letter in "ab":
            assert lab.publish(replace(EVERYWHERE, guests=(guest_of(letter, UDP),))) == ""
            assert udp_peer(lab, client, HOST4, letter=letter) == CLIENT4


async def test_the_path_is_repaired_without_breaking_the_hypervisors_connections(lab: Lab) -> None:
    assert lab.publish(EVERYWHERE) == ""
    # Another node's change on the same machine must not cause a rewrite.
    listed = run(lab.host, "nft", "--handle", "list ruleset").stdout
    run(lab.host, "nft", "add table ip other; delete table ip other")
    assert lab.publish(EVERYWHERE) == ""
    assert run(lab.host, "nft", "--handle", "list ruleset").stdout == listed

    run(lab.host, "nft", "flush ruleset")
    with listener(lab.host, "0.0.0.0", TCP.host_port) as hypervisor, bound(lab.client, socket.SOCK_STREAM, CLIENT4) as client:
        client.connect((HOST4, TCP.host_port))
        with hypervisor.accept()[0] as accepted:
            assert lab.publish(EVERYWHERE) == ""
            assert tcp_peer(lab, lab.client, HOST4) == CLIENT4
            client.sendall(b"x")
            assert accepted.recv(1) == b"x"

    run(lab.host, "ip", "link", "delete", "fp" + lab.mesh.name[2:])
    assert lab.publish(EVERYWHERE) == ""
    assert tcp_peer(lab, lab.client, HOST6) == CLIENT6

    run(lab.host, "ip", "link", "delete", "fp" + lab.mesh.name[2:])
    assert lab.publish(None) == ""
    assert run(lab.host, "nft", "list ruleset").stdout == ""


@pytest.mark.parametrize("before", [None, replace(EVERYWHERE, guests=(guest_of("a", UDP),))], ids=["first", "further"])
async def test_no_connection_breaks_while_its_port_moves_to_the_path(lab: Lab, before: Publication | None) -> None:
    assert lab.publish(before) == ""
    with ExitStack() as stack:
        hypervisor = stack.enter_context(listener(lab.host, "0.0.0.0", TCP.host_port))
        service = stack.enter_context(listener(lab.guests["a"], "0.0.0.0", TCP.guest_port))
        servers, pairs = [], []
        while (result := lab.publish(EVERYWHERE, pauses=True)) == "listed":
            client = stack.enter_context(bound(lab.client, socket.SOCK_STREAM, CLIENT4))
            client.connect((HOST4, TCP.host_port))
            servers += select.select((hypervisor, service), (), (), DEADLINE_S)[0]
            pairs.append((client, stack.enter_context(servers[-1].accept()[0])))
        for client, accepted in pairs:
            accepted.settimeout(DEADLINE_S)
            client.sendall(b"x")
            assert accepted.recv(1) == b"x"
        assert (result, servers) == ("", [hypervisor, service])


@pytest.mark.parametrize("lab", [1], indirect=True)
async def test_the_bandwidth_limit_applies(lab: Lab) -> None:
    assert lab.publish(EVERYWHERE) == ""
    count = 3000
    with bound(lab.guests["a"], socket.SOCK_DGRAM, "0.0.0.0", UDP.guest_port) as server:
        with bound(lab.client, socket.SOCK_DGRAM, CLIENT4) as client:
            for _ in range(count):
                client.sendto(bytes(1000), (HOST4, UDP.host_port))
        assert server.recv(1)
    # At 1 Mbit/s, half of the datagrams take 12 s; sending them all takes milliseconds.
    tap = f"/sys/class/net/{guest_of('a').tap}/statistics"
    offered = run(lab.mesh, "cat", f"{tap}/tx_packets", f"{tap}/tx_dropped").stdout.split()
    assert sum(map(int, offered)) < count / 2
