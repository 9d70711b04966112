"""The real `agent router` applies real plans, in namespaces of this kernel that stand for an app VM and its node."""

import os
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import dns.message
import pytest

from formation.core.model.vm_networks import Aliases, Network, Port, Rule
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.vpn import VPN_SYSCTL
from formation.core.scaling import Scaling
from formation.net.config.acl import Networks
from formation.net.containers.namespaces import Membership, private_address
from formation.net.containers.router_plan import Container, MeshRoutes, parse_listing, write_plan
from formation.net.linux.namespace import open_socket
from tests.unit.net.containers.values import container
from tests.unit.net.mesh_values import ANN, add_statements
from tests.unit.vmm.guest.test_agent import program

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="creates network namespaces"),
]

PATIENCE_S, SILENCE_S = 10, 0.1
MESH = MeshRoutes(name_server="fd00::53", ipv6_prefix="fd00::/48", ipv4_prefix="10.213.0.0/16")
SET_UP = """
mount -t tmpfs run /run; mkdir /run/formation; ip netns add node
echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter /proc/sys/net/ipv6/conf/*/accept_dad >/dev/null
ip -batch - <<END
link set lo up
link add eth0 up type veth peer name user netns node
link add eth1 up type veth peer name tap address 02:00:00:00:00:01 netns node
address add 10.0.2.15/24 dev eth0
END
ip -n node -batch - <<END
link set user up
link set tap up
address add 10.0.2.2/24 dev user
address add 10.0.2.3/24 dev user
address add 10.213.1.1/16 dev tap
address add fe80::1/64 dev tap nodad
address add fd00::53/48 dev tap nodad
END
echo ready; read -r _
"""


def service(letter, name, number, *networks, **fields):
    record = container(letter, name, networks=networks, **fields)
    addresses = {"ipv4": f"10.213.0.{ord(letter)}", "ipv6": f"fd00::{letter}"}
    return Container(record=record, membership=Membership(number, "network_of" not in fields), is_live=True, **addresses)


WEB, API, DB = service("a", "web", 130, "front"), service("b", "api", 131, "front", "back"), service("c", "db", 132, "back")
NODE = None


def addresses_of(each):
    return private_address(each.number), *each.mesh_addresses


class AppVm:
    def __init__(self, pid):
        self.pid, self.networks = pid, Networks()
        add_statements(self.networks, Network(ANN, "front"), Network(ANN, "back"))

    def run(self, *command, data=b"", status=0):
        enter = ("nsenter", f"--target={self.pid}", "--mount", "--net", f"--pid=/proc/{self.pid}/ns/pid_for_children")
        done = subprocess.run((*enter, *command), input=data, capture_output=True, check=False)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    def apply(self, *containers, mesh=MESH, last=b"end\n", status=0, is_cut_off=False):
        # The handshake's program would stay attached to this machine's root cgroup.
        plan = write_plan(containers, networks=self.networks, mesh=mesh, is_cut_off=is_cut_off).replace(b"handshake\n", b"")
        self.run(program(), "router", "apply", data=plan.removesuffix(b"end\n") + last, status=status)

    def open(self, where, address="", kind=socket.SOCK_DGRAM):
        path = "netns/node" if where is NODE else f"formation/network/{where.number}/namespace"
        made = open_socket(
            Path(f"/proc/{self.pid}/root/run/{path}"), socket.AF_INET6 if ":" in address else socket.AF_INET, kind
        )
        made.settimeout(PATIENCE_S)
        return made

    @contextmanager
    def connection(self, source, target, address):
        with self.open(target, address, socket.SOCK_STREAM) as server, self.open(source, address, socket.SOCK_STREAM) as client:
            server.listen()
            client.connect((address, server.getsockname()[1]))
            with server.accept()[0] as accepted:
                yield client, accepted

    def seen_as(self, source, target, address):
        with self.connection(source, target, address) as (_, accepted):
            return accepted.getpeername()[0]

    def is_dropped(self, source, target, address, *, sender=""):
        with self.open(target, address) as server, self.open(source, address) as client, suppress(TimeoutError):
            server.settimeout(SILENCE_S)
            server.bind(("", 0))
            client.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            client.bind((sender, 0))
            client.sendto(b"?", (address, server.getsockname()[1]))
            return not server.recv(1)
        return True

    def resolve(self, source, name, kind="A"):
        """Return the answers, or None if the name does not exist."""
        with self.open(source) as client:
            client.sendto(dns.message.make_query(name, kind).to_wire(), ("127.0.0.11", 53))
            response = dns.message.from_wire(client.recv(512))
        return None if response.rcode() else [each.to_text() for answer in response.answer for each in answer]

    def inventory(self):
        tables = (
            "for v in -4 -6; do ip $v rule; ip $v route show table all | grep -v 'eth[01] .*kernel'; done; ip neigh show proxy"
        )
        processes = "grep -l resolv[e] /proc/[0-9]*/cmdline"
        others = "ip -br link | cut -d' ' -f1; grep nsfs /proc/mounts; find /run/formation"
        return sorted(self.run("sh", "-c", f"{tables}; {processes}; {others}").splitlines())


@pytest.fixture
def vm():
    command = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", SET_UP)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        yield AppVm(process.pid)


def test_only_a_common_network_gives_names_and_traffic(vm):
    vm.apply(WEB, API, DB)
    assert vm.resolve(API, "DB") == vm.resolve(API, "shop-db") == [DB.ipv4]
    assert vm.resolve(API, "db", "AAAA") == []
    assert vm.resolve(DB, "98.0.213.10.in-addr.arpa", "PTR") == ["shop-api."]
    assert vm.resolve(WEB, "db") is None
    for source, target in zip(addresses_of(API), addresses_of(DB), strict=True):
        assert vm.seen_as(API, DB, target) == source
        assert not vm.is_dropped(API, DB, target, sender=source)
        assert vm.is_dropped(WEB, DB, target)
        assert vm.is_dropped(WEB, DB, target, sender=source)


def test_addresses_are_kept_in_both_directions_of_both_uplinks(vm):
    vm.apply(WEB, API)
    for own, outside in zip(addresses_of(WEB), ("10.0.2.2", "10.213.1.1", "fd00::53"), strict=True):
        assert vm.seen_as(NODE, WEB, own) == outside
        assert vm.seen_as(WEB, NODE, outside) == own
        with vm.connection(NODE, WEB, own), vm.connection(API, WEB, own):
            assert vm.run(program(), "router", "clients") == f"{outside}\n".encode()
    assert vm.run(program(), "router", "ports", "130", WEB.ipv4, "1", "udp:53") == b"ipv4 ipv6\n"


def test_without_the_mesh_other_names_go_upstream(vm):
    vm.apply(*(replace(each, ipv4="", ipv6="") for each in (API, DB)), mesh=None)
    assert vm.resolve(API, "db") == ["10.0.2.132"]
    assert vm.seen_as(API, DB, "10.0.2.132") == "10.0.2.131"
    with vm.open(NODE) as upstream, vm.open(API) as client:
        upstream.bind(("10.0.2.3", 53))
        client.sendto(query := dns.message.make_query("nas", "A").to_wire(), ("127.0.0.11", 53))
        assert upstream.recv(512) == query


def vpn(image, *, sysctls=None, **options):
    options = ContainerOptions(needs_modules=True, added_capabilities=("NET_ADMIN",), **options)
    return service("d", "vpn", 133, "front", image_name=image, guest=GuestOptions(container=options, sysctls=sysctls or {}))


@pytest.mark.parametrize(
    ("image", "mark", "is_known"),
    [("qmcgaw/gluetun", "", True), ("someone/pia", "1", True), ("someone/nebula", "", False), ("openvpn-ui", "0", False)],
)
def test_a_vpn_is_known_by_its_name_or_its_mark_and_not_by_its_device(image, mark, is_known):
    owner = vpn(image, sysctls={VPN_SYSCTL: mark} if mark else {}, kernel_files={"/dev/net/tun": "tun"})
    assert f"guarded 133{' vpn' * is_known}" in write_plan([owner], networks=Networks(), mesh=MESH).decode().splitlines()


def test_a_vpn_client_has_no_ipv6_route(vm):
    """Gluetun would then choose IPv6 servers. It lists all tables, and ignores only the loopback address."""

    def destinations():
        enter = ("nsenter", "--net=/run/formation/network/133/namespace")
        return {line.split(b" dev ")[0] for line in vm.run(*enter, "ip", "-6", "route", "list", "table", "all").splitlines()}

    client, member = vpn("qmcgaw/gluetun"), service("e", "torrent", 133, "front", network_of="shop-vpn")
    vm.apply(WEB, client, member)
    assert destinations() <= {b"::1", b"local ::1"}
    assert vm.seen_as(WEB, member, member.ipv4) == WEB.ipv4
    with vm.open(NODE) as node, vm.open(client) as asking:
        vm.run("ip", "-n", "node", "address", "add", "169.254.1.53/32", "dev", "tap")
        node.bind(("169.254.1.53", 53))
        asking.sendto(query := dns.message.make_query("wiki", "A").to_wire(), ("127.0.0.11", 53))
        assert node.recv(512) == query

    server = vpn("wg-easy", sysctls={"net.ipv4.ip_forward": "1", "net.ipv4.conf.all.src_valid_mark": "1"})
    vm.apply(WEB, server)
    assert vm.seen_as(WEB, server, server.ipv6) == WEB.ipv6


def test_containers_that_are_cut_off_reach_only_each_other(vm):
    vm.apply(API, DB, is_cut_off=True)
    assert vm.is_dropped(API, NODE, "10.0.2.2")
    assert vm.seen_as(API, DB, private_address(DB.number)) == private_address(API.number)
    vm.apply(API, DB)
    assert vm.seen_as(API, NODE, "10.0.2.2") == private_address(API.number)


def test_changes_apply_to_running_containers(vm):
    vm.apply(WEB, API, DB)
    with vm.connection(API, DB, DB.ipv4) as (client, server):
        aliases = Aliases(Network(ANN, "back"), DB.record.vm_id, ("sql.example",))
        vm.networks.put(f"{ANN}/{aliases.key}", aliases.value)
        vm.apply(replace(service("a", "web", 130, "back"), ipv4="10.213.7.7"), API, DB)
        assert vm.resolve(WEB, "sql.example") == [DB.ipv4]
        assert vm.seen_as(WEB, DB, DB.ipv4) == "10.213.7.7"
        client.send(b"!")
        assert server.recv(1) == b"!"
    # Only the node's firewall can tell ports apart, and this one forwards nothing.
    add_statements(vm.networks, Rule(ANN, DB.record.vm_id, Port(22, "tcp"), None))
    vm.apply(WEB, API, DB)
    assert all(vm.is_dropped(API, DB, address) for address in addresses_of(DB))


def test_a_name_leads_to_a_stand_in_only_while_its_service_is_down(vm):
    stand_in = service("d", "db-next", 133, "back", stands_in_for="shop-db")
    for is_live, is_stand_in_live, expected in ((True, True, DB), (False, True, stand_in), (False, False, DB)):
        vm.apply(API, replace(DB, is_live=is_live), replace(stand_in, is_live=is_stand_in_live))
        assert vm.resolve(API, "db") == [expected.ipv4]


def test_the_names_of_a_service_lead_to_each_of_its_replicas_first(vm):
    scaling = Scaling(service="shop-db", replicas_min=2, replicas_max=2)
    replicas = [service(letter, f"db-{n}", 131 + n, "back", scaling=scaling, replica=n) for n, letter in enumerate("cd", 1)]
    aliases = Aliases(Network(ANN, "back"), "shop-db", ("sql",))
    vm.networks.put(f"{ANN}/{aliases.key}", aliases.value)
    vm.apply(API, *replicas)
    first, second = (each.ipv4 for each in replicas)
    for name in ("shop-db", "sql"):
        assert {tuple(vm.resolve(API, name)) for _ in range(40)} == {(first, second), (second, first)}


def test_a_shared_namespace_has_the_names_and_addresses_of_all_members(vm):
    exporter = service("d", "exporter", DB.number, "back", network_of="shop-db")
    vm.apply(API, DB, exporter)
    assert vm.resolve(API, "exporter") == [DB.ipv4]
    assert vm.seen_as(NODE, DB, exporter.ipv4) == "10.213.1.1"
    assert vm.seen_as(DB, NODE, "fd00::53") == DB.ipv6
    listed = {each.record.vm_id: each.membership for each in (API, DB, exporter)}
    assert parse_listing(vm.run(program(), "router", "list")) == (True, listed)
    vm.apply(API, exporter)
    assert vm.seen_as(DB, API, API.ipv4) == exporter.ipv4


def test_a_namespace_is_renewed_unless_a_process_is_in_it(vm):
    vm.apply(API, DB)
    inside, setting = f"nsenter --net=/run/formation/network/{DB.number}/namespace", "/proc/sys/net/ipv4/ip_default_ttl"
    renew = f"nsenter --target=1 --net {program()} router renew {DB.number}"
    assert vm.run("sh", "-ec", f"{inside} sh -ec 'echo 9 >{setting}; {renew}; :'; {inside} cat {setting}") == b"9\n"
    assert vm.run("sh", "-ec", f"{renew}; {inside} cat {setting}") == b"64\n"
    assert vm.resolve(DB, "api") == [API.ipv4]
    assert tuple(vm.seen_as(API, DB, address) for address in addresses_of(DB)) == addresses_of(API)


@pytest.mark.parametrize(("last", "status"), [(b"end\n", 0), (b"route 1 invalid\nend\n", 1), (b"", 1)])
def test_nothing_remains_of_a_removed_failed_or_truncated_plan(vm, last, status):
    vm.apply(API)
    before = vm.inventory()
    vm.apply(WEB, API, DB, last=last, status=status)
    assert (vm.inventory() != before) == bool(last)
    vm.apply(API)
    assert vm.inventory() == before


def test_localhost_leads_to_a_published_port_unless_a_service_has_it(vm):
    vm.run("install", "-D", program(), "/run/formation/formation/agent")
    relay = b"loopback 130 udp:5335:132:10.0.2.132:53 tcp:1883:132:10.0.2.132:80%s\nend\n"

    def connect():
        deadline_s = time.monotonic() + PATIENCE_S
        while (client := vm.open(WEB, kind=socket.SOCK_STREAM)).connect_ex(("127.0.0.1", 1883)):
            client.close()
            assert time.monotonic() < deadline_s
            time.sleep(SILENCE_S)
        return client

    def listen(where, port):
        server = vm.open(where, kind=socket.SOCK_STREAM)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("", port))
        server.listen()
        return server

    vm.apply(WEB, DB, last=relay % b"")
    with listen(DB, 80) as server, connect() as client, server.accept()[0] as accepted, ThreadPoolExecutor() as pool:
        vm.apply(WEB, DB, last=relay % b" tcp:99:132:10.0.2.132:99")
        data = os.urandom(8 << 20)
        received = pool.submit(accepted.recv, len(data) + 1, socket.MSG_WAITALL)
        client.sendall(data)
        client.shutdown(socket.SHUT_WR)
        assert received.result() == data
        accepted.send(b"!")
        assert client.recv(1) == b"!"
        with listen(WEB, 1883) as own, connect():
            own.accept()[0].close()
    with vm.open(DB) as server:
        server.bind(("", 53))
        # More clients than the relay has flows.
        for number in range(300):
            with vm.open(WEB) as client:
                client.sendto(b"%d" % number, ("127.0.0.1", 5335))
                server.sendto(*server.recvfrom(9))
                assert client.recvfrom(9) == (b"%d" % number, ("127.0.0.1", 5335))
    vm.apply(WEB, DB)
    assert b"loopback" not in vm.run("sh", "-c", "cat /proc/[0-9]*/cmdline || true")
