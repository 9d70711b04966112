"""Both egress filters follow an app's permissions while the sandboxed process keeps running."""

from __future__ import annotations

import dataclasses
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from formation.core.model.workload.gate import Gate
from formation.core.model.workload.host.access import PERMISSION_COUNT_MAX
from formation.net.config.egress import HOST_ADDRESS_COUNT_MAX, HostNetwork, permitted_rules
from formation.net.config.home_ports import RULE_COUNT_MAX, HomePort, home_rules
from formation.net.linux.namespace import make_namespace, remove_namespace, within
from formation.vmm.hypervisor.process.jail import find_jail, make_sandbox
from formation.vmm.hypervisor.process.user_network import egress_rules, gating
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from tests.unit.vmm.hypervisor.process.launch import start_process

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can make the test's network")

PYTHON = Path(sys.executable).resolve()
HOST, NEW_HOST, NAS, GATEWAY = "192.168.1.11", "192.168.1.12", "192.168.1.20", "172.17.0.1"
# Evaluates each line that arrives on its stderr, which is a socket.
PROGRAM = """import os, select, socket
udp, kept = socket.socket(type=socket.SOCK_DGRAM), []
def connect(*place):
    kept.append(socket.socket())
    kept[-1].connect(place)
    return kept[-1].getpeername()[0]
def receive():
    select.select([udp], [], [])
    return udp.recvfrom(100)
while line := os.read(2, 1000):
    try:
        result = eval(line)
    except OSError as exc:
        result = type(exc).__name__
    os.write(2, str(result).encode())
"""


@dataclasses.dataclass
class Process:
    path: Path
    channel: socket.socket

    def evaluate(self, expression: str) -> str:
        self.channel.send(expression.encode())
        return self.channel.recv(1000).decode()

    def connect(self, host: str, port: int = 80) -> str:
        return self.evaluate(f"connect({host!r}, {port})")

    def allow(self, *permissions: str, host: str = HOST) -> None:
        egress_rules.set_rules(self.path, permitted_rules(permissions, HostNetwork(own=(IPv4Address(host),))), reach=())


@pytest.fixture(params=["bpf", "seccomp"])
def process(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Process]:
    """It runs in a network namespace without a route out, in which port 80 of each address is open."""
    jail, name = dataclasses.replace(find_jail(), has_bpf=request.param == "bpf"), f"fme{os.getpid()}"
    monkeypatch.setattr(egress_rules, "find_jail", lambda: jail)
    monkeypatch.setattr(gating, "find_jail", lambda: jail)
    with ExitStack() as stack:
        stack.callback(remove_namespace, name)
        stack.enter_context(within(make_namespace(name)))
        commands = ["link set lo up", *(f"address add {each}/32 dev lo" for each in (HOST, NEW_HOST, NAS))]
        subprocess.run(("ip", "-batch", "-"), input="\n".join(commands), text=True, check=True)
        stack.enter_context(socket.create_server(("", 80)))
        folder = VmDirectory(Path(stack.enter_context(tempfile.TemporaryDirectory())), "vm-egressabegressab")
        folder.make()
        folder.write_lease(600)
        sandbox = make_sandbox(folder.path, PYTHON, readable=(Path(sys.base_prefix).resolve(),))
        assert sandbox is not None
        sandbox.has_bpf, sandbox.low_ports = jail.has_bpf, True
        egress_rules.record_first_rules(folder.path, sandbox.reach)
        ours, theirs = socket.socketpair()
        with theirs:
            arguments = (str(PYTHON), "-I", "-S", "-c", PROGRAM)
            started = start_process(arguments, folder=folder.path, stderr_fd=theirs.fileno(), sandbox=sandbox)
        stack.callback(started.close)
        stack.callback(started.exit_status)
        stack.callback(started.kill_nowait)
        with ours:
            ours.settimeout(30)
            yield Process(folder.path, ours)


def test_withdrawal_ends_only_the_connections_that_it_denies(process: Process) -> None:
    process.allow("lan", "host")
    assert [process.connect(NAS), process.connect(GATEWAY)] == [NAS, HOST]
    process.allow("host")
    assert process.evaluate("[bool(select.select([each], [], [], 0)[0]) for each in kept]") == "[True, False]"
    assert process.connect(NAS) == "PermissionError"
    [blocked] = egress_rules.read_blocked(process.path)
    assert (str(blocked.address), blocked.port) == (NAS, 80)
    assert 0 <= blocked.age_s < 30
    process.allow(*(f"lan:{80 + index}" for index in range(PERMISSION_COUNT_MAX)))
    assert [process.connect(each) for each in (NAS, HOST, GATEWAY)] == [NAS, "PermissionError", "PermissionError"]
    process.allow()
    assert process.connect(NAS) == "PermissionError"


def test_a_file_server_passes_a_closed_gate_and_nfs_gets_a_low_port(process: Process) -> None:
    egress_rules.record_servers(process.path, {(int(IPv4Address(NAS)), 80): True})
    process.allow("host")
    assert [process.connect(NAS), process.connect(HOST)] == [NAS, HOST]
    assert process.evaluate("[each.getsockname()[1] < 1024 for each in kept]") == f"[{gating.find_jail().has_bpf}, False]"
    gating.set_gate(process.path, Gate.CLOSED)
    assert process.evaluate("[bool(select.select([each], [], [], 0)[0]) for each in kept]") == "[False, True]"
    assert [process.connect(NAS), process.connect(NAS, 81), process.connect(HOST)] == [NAS, *["PermissionError"] * 2]
    gating.set_gate(process.path, Gate.OPEN)
    egress_rules.record_servers(process.path, {})
    process.allow()
    assert process.connect(NAS) == "PermissionError"


def test_gateway_leads_to_the_present_address_of_the_host_and_never_to_its_loopback(process: Process) -> None:
    process.allow("host")
    with socket.create_server(("127.0.0.1", 81)):
        assert [process.connect(each, 81) for each in (GATEWAY, "127.0.0.1")] == ["ConnectionRefusedError", "PermissionError"]
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("", 514))
        assert process.evaluate(f"udp.sendto(b'hello', ({GATEWAY!r}, 514))") == "5"
        server.sendto(*server.recvfrom(100))
        assert process.evaluate("receive()") == str((b"hello", (GATEWAY, 514)))
    process.allow("host", host=NEW_HOST)
    assert [process.connect(GATEWAY), process.connect(HOST)] == [NEW_HOST, "PermissionError"]


def test_the_most_rules_for_published_ports_and_permissions_are_in_force_together(process: Process) -> None:
    own = tuple(IPv4Address(HOST) + 100 * index for index in range(HOST_ADDRESS_COUNT_MAX))
    host = HostNetwork(own=own, published=own[:1])
    published = home_rules([HomePort(80 + index) for index in range(RULE_COUNT_MAX)], host, others=[IPv4Address(NEW_HOST)])
    permitted = permitted_rules([f"host:{9000 + index}" for index in range(PERMISSION_COUNT_MAX)], host)
    egress_rules.set_rules(process.path, (*published, *permitted), reach=())
    assert [process.connect(each) for each in (HOST, NEW_HOST, NAS)] == [HOST, HOST, "PermissionError"]
    assert [process.connect(HOST, port) for port in (22, 9000)] == ["PermissionError", "ConnectionRefusedError"]
