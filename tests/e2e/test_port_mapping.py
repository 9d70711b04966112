"""`node.port_mapping` against Debian's miniupnpd, on a router in a namespace that has no route out."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from formation.client.node import Client
from formation.p2p.nat import upnp_worker
from tests.debian_packages import prefix_once, unpack
from tests.e2e.conftest import wait_for
from tests.e2e.nat_lab import NatLab, sh, why_not
from tests.e2e.test_join import Machines, machines  # noqa: F401 - a fixture

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.deep("network"),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
]
# miniupnpd maps nothing on an address that is reserved for documentation.
OUTER = "203.0.114"
_CHAINS = """
table inet upnp {
  chain miniupnpd {}
  chain prerouting_miniupnpd {}
  chain postrouting_miniupnpd {}
  chain pre { type nat hook prerouting priority -101; jump prerouting_miniupnpd; }
}
"""
_CONFIG = """
ext_ifname=wan
listening_ip=lan
ipv6_disable=yes
secure_mode=yes
lease_file={folder}/leases
uuid=00000000-0000-4000-8000-000000000001
upnp_table_name=upnp
upnp_nat_table_name=upnp
allow 1024-65535 192.168.1.0/24 1024-65535
deny 0-65535 0.0.0.0/0 0-65535
"""
NEIGHBOURS = "TCP:4700:192.168.1.9:4700:0:another machine\n"


class Router:
    """The router of a home, whose host is in the namespace `home`."""

    def __init__(self, lab: NatLab, folder: Path) -> None:
        self.lab, self.home, self._folder = lab, lab.site(1, "masquerade"), folder
        self._command = ("ip", "netns", "exec", self.home.removesuffix("h1") + "r1")
        self._daemon: subprocess.Popen[bytes] | None = None
        (folder / "miniupnpd.conf").write_text(_CONFIG.format(folder=folder))

    def boot(self, address: str) -> None:
        """Start with this outer address. Of its mappings, it remembers only that of another machine."""
        self.stop()
        self.lab.move(1, address)
        subprocess.run((*self._command, "nft", "-f", "-"), input=_CHAINS, text=True, check=True)
        (self._folder / "leases").write_text(NEIGHBOURS)
        prefix = prefix_once(
            "miniupnpd",
            "usr/sbin/miniupnpd",
            lambda into: unpack("bookworm", "miniupnpd-nftables", into=into, has_dependencies=False),
        )
        options = ("-d", "-f", self._folder / "miniupnpd.conf", "-P", self._folder / "pid")
        with (self._folder / "log").open("wb") as log:
            self._daemon = subprocess.Popen((*self._command, prefix / "usr/sbin/miniupnpd", *options), stdout=log, stderr=log)
        wait_for(lambda: "HTTP listening" in (self._folder / "log").read_text(), what="the router")

    def stop(self) -> None:
        if self._daemon is not None:
            self._daemon.terminate()
            self._daemon.wait()

    def leases(self) -> list[list[str]]:
        """Protocol, external port, host, internal port, expiry and description of each mapping."""
        return [line.split(":") for line in (self._folder / "leases").read_text().splitlines()]


@pytest.fixture
def router(tmp_path: Path) -> Iterator[Router]:
    with NatLab() as lab:
        made = Router(lab, tmp_path)
        try:
            yield made
        finally:
            made.stop()


def test_a_node_keeps_its_ports_mapped(router: Router, machines: Machines) -> None:  # noqa: F811
    outside = router.lab.public(1)
    sh(f"ip -n {outside} addr flush dev eth0", f"ip -n {outside} addr add {OUTER}.101/24 dev eth0")
    home, server = machines.new("home", netns=router.home), machines.new("server", netns=outside)
    home.config.write_text(home.config.read_text().replace('hypervisor = "none"\nmesh = "off"', 'port_mapping = "on"'))
    home("init")
    home.start()

    def net() -> Any:
        return Client(str(home.folder / "s")).get("/v1/net")

    def is_reached_at(host: str) -> bool:
        found = net()
        wanted = [f"/ip4/{host}/tcp/{port['external']}" for port in found["port_mapping"]["ports"] if port["protocol"] == "TCP"]
        reached = [each["address"] for family in found["families"] for each in family["addresses"] if each["is_reachable"]]
        return found["port_mapping"]["status"] == "mapped" and reached == wanted

    wait_for(lambda: net()["port_mapping"]["status"] == "no-router", what="the end of the search", timeout_s=120)
    refused = home("cluster", "invite")
    assert "Only machines on this LAN" in refused.stderr
    assert "no UPnP router answered" in refused.stderr
    server.refuses(refused.stdout.strip(), saying="formation cluster invite --dial")

    router.boot(f"{OUTER}.11")
    wait_for(lambda: net()["port_mapping"]["status"] == "mapped", what="the mappings", timeout_s=180)
    assert sorted((lease[0], lease[3]) for lease in router.leases() if lease[2] == "192.168.1.2") == [
        ("TCP", "4700"),
        ("UDP", "4700"),
    ]
    assert f"{OUTER}.11:4700" in home.json("net", "status")["places"]
    invitation = home.json("cluster", "invite")
    assert invitation["audience"] == "untested"
    server("join", invitation["token"])
    server.start()
    wait_for(lambda: is_reached_at(f"{OUTER}.11"), what="a peer's confirmation", timeout_s=180)
    assert home.json("cluster", "invite", "--same-owner")["audience"] == "internet"

    router.boot(f"{OUTER}.12")
    sh(f"ip -n {outside} neigh flush all")
    wait_for(lambda: is_reached_at(f"{OUTER}.12"), what="the mappings after the router's restart", timeout_s=240)
    change = ("addr flush dev eth0", "addr add 192.168.1.3/24 dev eth0", "route add default via 192.168.1.1")
    sh(*(f"ip -n {router.home} {each}" for each in change))
    wait_for(lambda: [lease[2] for lease in router.leases()].count("192.168.1.3") == 2, what="the new host", timeout_s=180)
    wait_for(lambda: is_reached_at(f"{OUTER}.12"), what="the mappings for the new host", timeout_s=180)

    home.stop()
    assert [lease[5] for lease in router.leases() if lease[2] != "192.168.1.2"] == ["another machine"]
    router.boot("100.64.0.2")
    home.start()
    wait_for(lambda: net()["port_mapping"]["status"] == "double-nat", what="the second NAT", timeout_s=180)
    assert "behind another NAT" in home("doctor", status=None).stdout


def test_a_renewal_extends_the_lease_and_keeps_the_port(router: Router) -> None:
    router.boot(f"{OUTER}.11")
    ports = [{"protocol": "TCP", "internal": 4700, "candidates": [4700, 24700, 24701]}]

    def lease_after(lease_s: int, *, renews: bool) -> float:
        request = {"description": "ours", "lease_s": lease_s, "renews": renews, "removes": False, "ports": ports}
        command = ("ip", "netns", "exec", router.home, sys.executable, "-P", upnp_worker.__file__)
        done = subprocess.run(command, input=json.dumps(request), capture_output=True, text=True, check=True)
        assert json.loads(done.stdout)["ports"] == [[24700, ""]]
        (expiry,) = (lease[4] for lease in router.leases() if lease[5] == "ours")
        return int(expiry) - time.time()

    assert lease_after(1000, renews=False) <= 1001
    assert lease_after(9000, renews=False) <= 1001
    assert lease_after(9000, renews=True) > 8000
