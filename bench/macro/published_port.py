"""HTTP through a published port, compared with the same guest on a plain tap device behind a DNAT rule."""

from __future__ import annotations

import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.macro.plain_qemu import copy_guest, running
from bench.macro.traffic_lab import BULK, KEEP_ALIVE, NEW_CONNECTIONS, run_wrk, traffic_lab, warm_up
from bench.results import OURS
from bench.sheet import Sheet
from formation.net.linux.namespace import NETNS_DIRECTORY, within
from formation.vmm.hypervisor.qemu.arguments import MESH_NIC
from tests.e2e.nat_lab import public_ip, sh

BY_HAND = "tap with DNAT"
HOST_NUMBER, PORT = 2, 8080
_RULES = f"""
table ip nat {{
  chain prerouting {{
    type nat hook prerouting priority dstnat
    tcp dport {PORT} dnat to 10.0.2.15:80
  }}
}}
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    seconds: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    with (
        traffic_lab(sheet, {"web": "n1"}) as (cluster, formation),
        _by_hand(NETNS_DIRECTORY / cluster.lab.public(HOST_NUMBER), formation.json("vm", "show", "web")),
    ):
        address, port = formation("vm", "port", "web", "80").stdout.split(":")
        endpoints = {OURS: (address, int(port)), BY_HAND: (public_ip(HOST_NUMBER), PORT)}
        for endpoint in endpoints.values():
            warm_up(cluster.client, *endpoint)
        for load in (KEEP_ALIVE, NEW_CONNECTIONS, BULK):
            for system in sheet.turns(plan.rounds, list(endpoints)):
                output = run_wrk(cluster.client, load.arguments(*endpoints[system], seconds=plan.seconds))
                sheet.add(load.name, load.rate(output), load.unit, system=system)


@contextmanager
def _by_hand(host: Path, vm: dict[str, Any]) -> Iterator[None]:
    """Run a copy of the VM on another host. Its tap has the default MTU and offloads, and no firewall."""
    with tempfile.TemporaryDirectory(prefix="formation-bench-") as folder:
        with within(host):
            sh("ip tuntap add tap0 mode tap", "ip addr add 10.0.2.2/24 dev tap0", "ip link set tap0 up")
            sh("sysctl -qw net.ipv4.ip_forward=1")
            subprocess.run(("nft", "-f", "-"), input=_RULES, text=True, check=True)
        with running(("nsenter", f"--net={host}", *_on_tap(copy_guest(vm, Path(folder)))), Path(folder)):
            yield


def _on_tap(command: Sequence[str]) -> list[str]:
    """Remove the mesh interface from a QEMU command line, and put the first interface on the tap."""
    result: list[str] = []
    for argument in command:
        if re.search(rf"\bid={MESH_NIC}\b", argument):
            result.pop()
        elif result[-1:] == ["-netdev"]:
            result.append("tap,id=nic0,ifname=tap0,script=no,downscript=no")
        else:
            result.append(argument)
    return result
