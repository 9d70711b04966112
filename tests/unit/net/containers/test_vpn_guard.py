"""The real guard of a VPN's network, in namespaces of this kernel. A TUN or WireGuard interface is a veth here."""

import os
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest

from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.reasons import BLOCKED
from formation.pack.base.agent_binary import compile_agent
from formation.pack.base.guest_runtime import agent_sources
from tests.unit.net.containers import test_router
from tests.unit.net.containers.test_router import PATIENCE_S, service

pytestmark = [pytest.mark.deep("modules"), *test_router.pytestmark]
vm = test_router.vm

# Longer than IDLE_MS in guard.c.
SETTLED_S = 7
MEMBER = service("b", "torrent", 130, "front", network_of="shop-vpn")
CGROUP = f"/sys/fs/cgroup/containers/{MEMBER.record.vm_id}"
INSIDE = ("nsenter", "--net=/run/formation/network/130/namespace")
ADD_TUNNEL = "ip link add wg0 up type veth peer name end; ip link set end up; ip address add 172.30.0.2/24 dev wg0"
# What the keeper and the supervisor of a VPN call.
KEEPER = b"""
#include <unistd.h>
#include "net/vpn/vpn.h"
int main(int count, char **arguments) {
    home = RUNTIME "/formation";
    if (join_guard(arguments[1])) return 1;
    begin_network_run();
    write(1, "started\\n", 8);
    read(0, &(char){0}, 1);
    leave_guard();
}
"""


@pytest.fixture(scope="module")
def keeper(tmp_path_factory):
    directory = tmp_path_factory.mktemp("keeper")
    compile_agent(agent_sources() | {"main.c": KEEPER}, directory)
    return directory / "agent"


@contextmanager
def guarded(vm, keeper, image_name, sysctls):
    options = ContainerOptions(needs_modules=True, added_capabilities=("NET_ADMIN",))
    owner = service("a", "vpn", 130, "front", image_name=image_name, guest=GuestOptions(container=options, sysctls=sysctls))
    vm.apply(owner, MEMBER)
    for each in (owner, MEMBER):
        vm.run("install", "-D", "/dev/null", f"/run/formation/containers/{each.record.vm_id}/runtime/formation/words")
    own = f"/run/cgroups/formation-test-vpn-{os.getpid()}"
    with ExitStack() as stack:
        vm.run("sh", "-ec", f"mkdir /run/cgroups; mount -t cgroup2 none /run/cgroups; mkdir {own}")
        stack.callback(vm.run, "rmdir", own)
        vm.run("sh", "-ec", f"mount -t tmpfs none /sys/fs/cgroup; mkdir -p {CGROUP}; mount --bind {own} {CGROUP}")
        enter = ("nsenter", f"--target={vm.pid}", "--mount", "--net", f"--pid=/proc/{vm.pid}/ns/pid_for_children")
        process = subprocess.Popen((*enter, keeper, owner.record.vm_id), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert stack.enter_context(process).stdout.readline() == b"started\n"
        yield


def may_send(vm):
    script = f"echo 0 >{CGROUP}/cgroup.procs || exit; echo >/dev/udp/203.0.113.1/9 && echo sent; true"
    return vm.run(*INSIDE, "bash", "-c", script) == b"sent\n"


def reported_block(vm):
    path = f"/run/formation/containers/{MEMBER.record.vm_id}/runtime/formation/blocked"
    return vm.run("sh", "-c", f"sleep 0.2; ! test -e {path} || cat {path}").decode()


def change(vm, script, *, opens):
    vm.run(*INSIDE, "sh", "-ec", script)
    deadline_s = time.monotonic() + PATIENCE_S
    while may_send(vm) != opens:
        assert time.monotonic() < deadline_s
        time.sleep(0.1)


def test_a_vpn_whose_first_start_fails_lets_nothing_out(vm, keeper):
    with guarded(vm, keeper, "lscr.io/linuxserver/wireguard:latest", {}):
        time.sleep(SETTLED_S)
        assert not may_send(vm)
        assert b"no internet until" in vm.run("cat", f"/run/formation/containers/{MEMBER.record.vm_id}/runtime/formation/words")
        assert reported_block(vm).startswith(BLOCKED)
        vm.run(*INSIDE, "sh", "-ec", f"{ADD_TUNNEL}; sleep 1")
        assert not may_send(vm)
        change(vm, "ip route add 128.0.0.0/1 dev wg0", opens=True)
        assert not reported_block(vm)
        change(vm, "ip link set wg0 down", opens=False)


def test_a_tunnel_to_one_network_leaves_the_internet_open_while_it_is_up(vm, keeper):
    with guarded(vm, keeper, "own", {"net.ipv4.conf.all.src_valid_mark": "1"}):
        change(vm, ADD_TUNNEL, opens=True)
        change(vm, "ip link delete wg0", opens=False)
        change(vm, ADD_TUNNEL, opens=True)


def test_another_service_needs_no_tunnel(vm, keeper):
    with guarded(vm, keeper, "vpn.example.org/tailscale/tailscale", {}):
        assert not may_send(vm)
        change(vm, "true", opens=True)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="without a tunnel, it looks like a service that needs none")
def test_an_unknown_vpn_whose_first_start_fails_lets_nothing_out(vm, keeper):
    with guarded(vm, keeper, "own", {}):
        time.sleep(SETTLED_S)
        assert not may_send(vm)
