"""A real guest's published ports: the kernel path, its fallback, a killed node, a migration and a new public address."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from formation.net.config.port_rules import LOCAL_CLIENT_IPV4
from formation.net.linux.namespace import open_socket
from tests.e2e import conftest
from tests.e2e.conftest import Commands, hypervisors_of
from tests.e2e.lab_cluster import CLIENT_NUMBER, START_TIMEOUT_S, lab_cluster
from tests.e2e.nat_lab import public_ip
from tests.unit.net.guests import add_address, family_of, run

pytestmark = [
    pytest.mark.deep("network"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="creates network namespaces"),
]

TCP_PORT, UDP_PORT, SECOND_PORT, LOCAL_PORT = 8080, 8053, 8081, 8082
FIRST, SECOND, CLIENT, RENUMBERED = map(public_ip, (1, 2, CLIENT_NUMBER, 7))
FIRST_IPV6, CLIENT_IPV6, LAN_CLIENT = "2001:db8::1", "2001:db8::50", "192.168.7.9"
# Everything passes, but the policy makes the node fall back to user-mode networking.
STRICT_OUTPUT = "table inet wall { chain output { type filter hook output priority filter; policy drop; accept; }; }"
# A node asks a guest that was too slow again after 45 s.
wait_for = partial(conftest.wait_for, timeout_s=180)


def ask(origin: Path, host: str, kind: int = socket.SOCK_STREAM, *, source: str = "", size: int = 1, port: int = 0) -> str:
    """Return the guest's answer, or an empty string."""
    with suppress(OSError), open_socket(origin, family_of(host), kind) as client:
        client.settimeout(2)
        client.bind((source, 0))
        client.connect((host, port or (TCP_PORT if kind == socket.SOCK_STREAM else UDP_PORT)))
        if kind == socket.SOCK_DGRAM:
            client.send(bytes(size))
        return client.recv(100).decode().removeprefix("::ffff:")
    return ""


def expect_served(origin: Path, host: str, *, seen: str, source: str = "", size: int = 1400) -> None:
    wait_for(lambda: ask(origin, host, source=source) == seen, what=f"TCP to {host} from {seen}")
    answer = f"{seen} {size}"
    wait_for(
        lambda: ask(origin, host, socket.SOCK_DGRAM, source=source, size=size) == answer, what=f"UDP to {host} from {seen}"
    )


def expect_outbound_udp(client: Path, host: str) -> None:
    """The guest can send from its published port to an address that has not contacted it."""

    def arrives() -> bool:
        with (
            suppress(TimeoutError),
            open_socket(client, socket.AF_INET, socket.SOCK_DGRAM) as other,
            open_socket(client, socket.AF_INET, socket.SOCK_DGRAM) as own,
        ):
            other.bind((CLIENT, 0))
            other.settimeout(5)
            own.sendto(b"to %s %d" % (CLIENT.encode(), other.getsockname()[1]), (host, UDP_PORT))
            return bool(other.recvfrom(9) == (b"hello", (host, UDP_PORT)))
        return False

    wait_for(arrives, what=f"a datagram from {host}:{UDP_PORT}")


def test_published_ports_follow_the_guest_and_its_node(tmp_path: Path) -> None:
    subprocess.run(("musl-gcc", "-static", "-o", tmp_path / "server", Path(__file__).with_name("echo_server.c")), check=True)
    lines = ("NAME echo", "FROM busybox", "MEMORY 192", "COPY server /server", "EXPOSE 80", 'ENTRYPOINT ["/server"]')
    (tmp_path / "Formfile").write_text("\n".join(lines))
    with lab_cluster(4) as cluster:
        network, client, (host, strict_host, *_) = cluster.network, cluster.client, cluster.hosts
        formation, node = Commands(network), network.nodes[0]
        run(strict_host, "nft", STRICT_OUTPUT)
        for namespace, address in ((client, f"{CLIENT_IPV6}/64"), (client, LAN_CLIENT), (host, f"{FIRST_IPV6}/64")):
            add_address(namespace, address, "eth0")
        run(host, "ip", "route", "add", LAN_CLIENT, "dev", "eth0")

        def status() -> Any:
            return node.client.rows("/v1/vms", "vms")[0]["status"]

        def user_mode_packet_count() -> int:
            counters = (f"/sys/class/net/eth0/statistics/{way}_packets" for way in ("rx", "tx"))
            return sum(map(int, formation("vm", "exec", "echo", "--", "cat", *counters).stdout.split()))

        def expect_only_local(on: Path, address: str) -> None:
            wait_for(lambda: ask(on, "127.0.0.1", port=LOCAL_PORT), what="the local port")
            assert not ask(on, address, port=LOCAL_PORT)
            assert not ask(client, address, port=LOCAL_PORT)
            wait_for(lambda: f"127.0.0.1:{LOCAL_PORT}" in formation("vm", "port", "echo").stdout, what="vm port lists it")

        def restart_at(old: str, new: str) -> None:
            config = node.folder / "config.toml"
            config.write_text(config.read_text().replace(f'public_address = "{old}"', f'public_address = "{new}"'))
            network.start(node)
            network.wait_until_meshed(timeout_s=START_TIMEOUT_S)
            wait_for(lambda: status()["address"] == new, what=f"the VM's status names {new}")

        formation("image", "build", str(tmp_path))
        ports = (f"{TCP_PORT}:80", f"{UDP_PORT}:5300/udp", f"{SECOND_PORT}:80", f"127.0.0.1:{LOCAL_PORT}:80")
        formation("vm", "create", "echo", "echo", *(f"--publish={port}" for port in ports))
        if status()["address"] != FIRST:
            formation("vm", "move", "echo", "--to", "n1")
        wait_for(lambda: "formation_ports" in run(host, "nft", "list tables").stdout, what="the kernel path")
        before = user_mode_packet_count()
        for _ in range(20):
            expect_served(client, FIRST, seen=CLIENT)
        expect_served(client, FIRST, seen=LAN_CLIENT, source=LAN_CLIENT, size=5000)
        expect_outbound_udp(client, FIRST)
        # The guest still sends router solicitations. The exchanges above take hundreds of packets.
        assert user_mode_packet_count() - before < 30

        wait_for(lambda: ask(client, FIRST, port=SECOND_PORT) == CLIENT, what="the second host port")
        expect_only_local(host, FIRST)
        run(host, "nft", "flush ruleset")
        wait_for(lambda: "formation_ports" in run(host, "nft", "list tables").stdout, what="the rules are restored")
        network.kill(node)
        expect_served(client, FIRST, seen=CLIENT)
        vm_id = formation.json("vm", "list", node=network.nodes[1])[0]["vm_id"]
        processes = hypervisors_of(vm_id)

        run(host, "ip", "addr", "add", f"{RENUMBERED}/24", "dev", "eth0")
        restart_at(FIRST, RENUMBERED)
        expect_served(client, RENUMBERED, seen=CLIENT)
        assert not ask(client, FIRST)

        network.kill(node)
        restart_at(RENUMBERED, FIRST_IPV6)
        assert formation("vm", "port", "echo", "80").stdout.strip() == f"[{FIRST_IPV6}]:{TCP_PORT}"
        expect_served(client, FIRST_IPV6, seen=CLIENT_IPV6, source="::")
        expect_served(host, "127.0.0.1", seen=str(LOCAL_CLIENT_IPV4))
        expect_only_local(host, RENUMBERED)
        wait_for(lambda: status()["reason"] == "", what="the status has no notice")
        assert hypervisors_of(vm_id) == processes

        formation("vm", "move", "echo", "--to", "n2")
        expect_served(client, SECOND, seen=CLIENT)
        expect_outbound_udp(client, SECOND)
        expect_only_local(strict_host, SECOND)
        wait_for(lambda: "live-migrated" in status()["reason"], what="the status reports the migration")
        doctor = partial(formation, "doctor", node=network.nodes[1], status=None)
        wait_for(lambda: "drops outgoing packets" in doctor().stdout, what="the doctor explains the fallback")
        wait_for(lambda: "formation_ports" not in run(host, "nft", "list tables").stdout, what="the rules are removed")
        wait_for(lambda: "fp" not in run(host, "ip", "-br", "link").stdout, what="the interface is removed")

        # An IPv6 address is not announced for a service that listens only on IPv4.
        formation("vm", "move", "echo", "--to", "n1")
        expect_served(client, FIRST_IPV6, seen=CLIENT_IPV6, source="::")
        formation("vm", "update", "echo", "--no-revert", "--", "ipv4")
        wait_for(lambda: "listens only on IPv4" in status()["reason"], what="the status explains the IPv4 address")
        assert ":" not in status()["address"]
        expect_served(client, FIRST, seen=CLIENT)

        # A guest that starts to forward packets, as for Docker, returns to the user-mode path.
        assert "formation_ports" in run(host, "nft", "list tables").stdout
        formation("vm", "exec", "echo", "--", "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        wait_for(lambda: "formation_ports" not in run(host, "nft", "list tables").stdout, what="the fallback")
        expect_served(client, FIRST, seen=CLIENT)
