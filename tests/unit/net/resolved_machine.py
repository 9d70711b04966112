"""Runs a real systemd-resolved in separate namespaces, and resolves names through it.

Run as root inside `unshare --mount --net --pid --kill-child --mount-proc`:
`python -m tests.unit.net.resolved_machine RESOLVED RESOLVECTL`. A script stands in for systemctl.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import dns.message
import dns.rcode
import trio

from formation.core.units import format_endpoint
from formation.net.dns.index import key_label
from formation.net.dns.server import DnsService, DnsSettings
from formation.net.host import resolved
from formation.net.host.resolved import HostDns
from formation.net.host.resolved_config import FALLBACK_FIXED_VERSION, OUTDATED_PATH
from formation.net.host.resolver import HostFiles
from tests.unit.net.dns.test_server import addressed, resolver
from tests.unit.net.zones import ADA, NETWORK_ID, NODES, SUFFIX, vm, zone

NAME, OTHER = f"web.{key_label(ADA)}.{SUFFIX}", "example.org"
DEADLINE_S = 100
USER_ID = 991
BUS = """<busconfig><type>system</type><listen>unix:path=/run/bus</listen><auth>EXTERNAL</auth><policy context="default">
<allow user="*"/><allow own="*"/><allow send_type="method_call"/><allow send_destination="*"/><allow receive_sender="*"/>
</policy></busconfig>"""
SYSTEMCTL = """#!/bin/sh -e
lines() { sed -n "s/^$1=-\\{0,1\\}//p" /etc/systemd/system/formation-dns.service; }
case "$*" in
"restart systemd-resolved")
    [ ! -e /run/resolved.pid ] || kill "$(cat /run/resolved.pid)"
    flock /run/resolved.lock true
    while resolvectl status >/dev/null 2>&1; do sleep 0.02; done
    flock -F /run/resolved.lock systemd-resolved >>/run/resolved.log 2>&1 &
    echo $! >/run/resolved.pid
    until resolvectl status >/dev/null 2>&1; do sleep 0.02; done ;;
"restart formation-dns.service") lines ExecStopPost | sh || true; lines ExecStart | sh -e ;;
"disable --now formation-dns.service") lines ExecStopPost | sh -e ;;
"enable formation-dns.service" | daemon-reload) ;;
*) exit 1 ;;
esac
"""


async def main() -> None:
    service = DnsService(zone(vm()), DnsSettings(suffix=SUFFIX, listen=(("127.0.0.1", 0), ("192.0.2.200", 0))))
    resolved.FALLBACK_POLL_S = 0.1
    with trio.fail_after(DEADLINE_S):
        async with resolver(upstream_reply) as (place, _), trio.open_nursery() as nursery:
            await nursery.start(service.run)
            upstream = format_endpoint(*place)
            await until(Path("/run/bus").exists)
            await configure(f"DNS={upstream}")
            await check_node(service)
            await check_setup(service)
            await configure(f"FallbackDNS={upstream}")
            await check_fallback(service, upstream)
            await check_setup(service)
            await run("resolvectl", "dns", "uplink", upstream)
            await check_node(service)
            Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
            await check_setup(service)
            nursery.cancel_scope.cancel()


async def check_node(service: DnsService) -> None:
    """A root node registers itself for as long as it runs, also across a restart of the resolver."""
    async with registered(service) as host:
        assert host.lack is None, host.lack
        await check_both_resolve(service)
        await run("systemctl", "restart", "systemd-resolved")
        await check_both_resolve(service)
        interface = host.interface
        assert interface in interfaces()
    assert interface not in interfaces()
    await check_only_others_resolve()


async def check_fallback(service: DnsService, upstream: str) -> None:
    """The node has its interface only while that does not disable the fallback servers that the host relies on."""
    is_fixed = int((await run("resolvectl", "--version")).split()[1]) >= FALLBACK_FIXED_VERSION
    async with registered(service) as host:
        if is_fixed:
            await check_both_resolve(service)
            return
        assert host.lack is not None
        await check_only_others_resolve()
        await run("resolvectl", "dns", "uplink", upstream)
        await until(lambda: host.lack is None)
        await check_both_resolve(service)
        await run("resolvectl", "revert", "uplink")
        await until(lambda: host.lack is not None)
        await check_only_others_resolve()


async def check_setup(service: DnsService) -> None:
    """`formation dns setup` replaces an earlier version's file, can be repeated, and is undone completely."""
    files, before = HostFiles(), interfaces()
    Path("/", OUTDATED_PATH).write_text(f"[Resolve]\nDNS={format_endpoint(*service.places[0])}\nDomains=~{SUFFIX}\n")
    await run("systemctl", "restart", "systemd-resolved")
    for place in service.places:
        await trio.to_thread.run_sync(partial(files.use_resolver, suffix=SUFFIX, place=place))
        assert not files.has_outdated_drop_in()
        await check_both_resolve(service)
    await trio.to_thread.run_sync(files.undo)
    assert (files.changed_files(), interfaces()) == ([], before)
    await check_only_others_resolve()


async def check_both_resolve(service: DnsService) -> None:
    await resolves_to(NAME, {"192.0.2.1"})
    assert await addresses(f"nobody.{SUFFIX}") == set()
    asked = sum(service.responder.counts.values())
    await resolves_to(OTHER, {"198.51.100.7"})
    assert sum(service.responder.counts.values()) == asked, "other names are sent to the node"


async def check_only_others_resolve() -> None:
    await resolves_to(NAME, set())
    await resolves_to(OTHER, {"198.51.100.7"})


@asynccontextmanager
async def registered(service: DnsService) -> AsyncIterator[HostDns]:
    host = HostDns(is_wanted=True, suffix=SUFFIX, network_id=NETWORK_ID, node_id=NODES[0])
    async with trio.open_nursery() as nursery:
        await nursery.start(host.run, service.places)
        yield host
        nursery.cancel_scope.cancel()


def upstream_reply(query: dns.message.Message) -> tuple[bytes, ...]:
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(dns.rcode.NXDOMAIN)
    return (addressed(query) if query.question[0].name.to_text() == f"{OTHER}." else response.to_wire(),)


def interfaces() -> set[str]:
    return {name for _, name in socket.if_nameindex()}


async def resolves_to(name: str, wanted: set[str]) -> None:
    """The resolver learns of interface changes asynchronously, so wait for the result."""
    with trio.move_on_after(30):
        while await addresses(name) != wanted:  # noqa: ASYNC110 - another process has no event
            await trio.sleep(0.05)
        return
    raise AssertionError(f"{name} does not resolve to {wanted}:\n{await run('resolvectl', 'status')}")


async def addresses(name: str) -> set[str]:
    """Resolve a name with getaddrinfo, as ordinary programs do."""
    try:
        found = await trio.to_thread.run_sync(partial(socket.getaddrinfo, name, 80, socket.AF_INET, socket.SOCK_STREAM))
    except socket.gaierror:
        return set()
    return {str(each[4][0]) for each in found}


async def until(is_so: Callable[[], bool]) -> None:
    while not is_so():  # noqa: ASYNC110 - another process has no event
        await trio.sleep(0.05)


async def run(*command: str) -> str:
    return (await trio.run_process(command, capture_stdout=True)).stdout.decode()


async def configure(servers: str) -> None:
    await trio.Path("/etc/systemd/resolved.conf").write_text(f"[Resolve]\nCache=no\nLLMNR=no\nMulticastDNS=no\n{servers}\n")
    await run("systemctl", "restart", "systemd-resolved")


def make_machine(resolved_path: str, resolvectl_path: str) -> None:
    """Give this process its own /run, /etc and network, and start the D-Bus daemon."""
    assert os.getpid() == 1, "run this only inside unshare"
    script = f"""
        mount -t tmpfs run /run; cp -a /etc /run/etc; mount --bind /run/etc /etc; rm -rf /etc/systemd /etc/resolv.conf
        mkdir -p /etc/systemd/resolved.conf.d /run/systemd/resolve /run/bin; chown {USER_ID}:{USER_ID} /run/systemd/resolve
        sed -i /^systemd-resolve:/d /etc/passwd /etc/group
        echo systemd-resolve:x:{USER_ID}:{USER_ID}::/:/usr/sbin/nologin >>/etc/passwd
        echo systemd-resolve:x:{USER_ID}: >>/etc/group
        echo nameserver 127.0.0.53 >/etc/resolv.conf; echo hosts: files dns >/etc/nsswitch.conf
        ln -s "$1" /run/bin/systemd-resolved; ln -s "$2" /run/bin/resolvectl
        ip link set lo up; ip link add name uplink type veth peer name router
        ip address add 192.0.2.200/24 dev uplink; ip link set dev uplink up; ip link set dev router up
    """
    subprocess.run(("sh", "-ec", script, "sh", resolved_path, resolvectl_path), check=True)
    Path("/run/bus.conf").write_text(BUS)
    Path("/run/bin/systemctl").write_text(SYSTEMCTL)
    Path("/run/bin/systemctl").chmod(0o755)
    os.environ |= {"DBUS_SYSTEM_BUS_ADDRESS": "unix:path=/run/bus", "PATH": f"/run/bin:{os.environ['PATH']}"}
    # All processes end with this one, which is the first of its PID namespace.
    os.posix_spawnp("dbus-daemon", ("dbus-daemon", "--config-file=/run/bus.conf", "--nofork", "--nopidfile"), os.environ)


if __name__ == "__main__":
    make_machine(*sys.argv[1:])
    trio.run(main)
