"""HTTP through the ingress to a real guest, compared with HAProxy configured by hand.

Both proxies run on the ingress node's host and reach the same guest over the mesh. A guest is slower than either proxy, above
all an emulated one, so the rates can hide a proxy's cost. Its CPU time per request does not.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.macro.state_network import cpu_s
from bench.macro.traffic_lab import BULK, KEEP_ALIVE, NEW_CONNECTIONS, request_count, run_wrk, traffic_lab, warm_up
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.net.host.cleanup import interface_of
from tests.e2e.lab_cluster import LabCluster
from tests.e2e.nat_lab import public_ip

BY_HAND = "HAProxy by hand"
PORTS = {OURS: 80, BY_HAND: 8080}
GUESTS = {"near": "local guest", "far": "guest on another node"}
_FRONTEND = f"""
global
  maxconn 4000
defaults
  mode http
  timeout connect 60s
  timeout client 120s
  timeout server 120s
frontend ingress
  bind :{PORTS[BY_HAND]}
  option forwardfor
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    seconds: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("haproxy")
    with traffic_lab(sheet, {"near": "n1", "far": "n2"}) as (cluster, formation):
        for name in GUESTS:
            formation("net", "publish", name, "--host", _hostname(name))
        addresses = {name: formation.json("vm", "show", name)["mesh_ipv4"] for name in GUESTS}
        with _by_hand(cluster, addresses) as pid:
            for name in GUESTS:
                for port in PORTS.values():
                    warm_up(cluster.client, public_ip(1), port, host=_hostname(name))
            pids = {OURS: _proxies_of(cluster.network.nodes[0].folder), BY_HAND: [pid]}
            for name in GUESTS:
                _measure(plan, sheet, cluster.client, guest=name, pids=pids)


def _measure(plan: Plan, sheet: Sheet, client: Path, *, guest: str, pids: Mapping[str, list[int]]) -> None:
    for load in (KEEP_ALIVE, NEW_CONNECTIONS, BULK):
        what = f"{GUESTS[guest]}: {load.name}"
        for system in sheet.turns(plan.rounds, list(PORTS)):
            before_s = sum(map(cpu_s, pids[system]))
            output = run_wrk(client, load.arguments(public_ip(1), PORTS[system], seconds=plan.seconds, host=_hostname(guest)))
            used_s = sum(map(cpu_s, pids[system])) - before_s
            sheet.add(what, load.rate(output), load.unit, system=system)
            if load is not BULK and (count := request_count(output)):
                sheet.add(f"{what}, proxy CPU per request", used_s / count * 1e6, "µs", system=system)


def _hostname(guest: str) -> str:
    return f"{guest}.example.org"


@contextmanager
def _by_hand(cluster: LabCluster, addresses: Mapping[str, str]) -> Iterator[int]:
    """Run HAProxy with a minimal configuration and otherwise its defaults, and yield its process id."""
    mesh = interface_of(cluster.network.nodes[0].key.node_id)
    lines = [_FRONTEND, *(f"  use_backend {name} if {{ hdr(host) -i {_hostname(name)} }}" for name in addresses)]
    lines += (f"backend {name}\n  server guest {address}:80 namespace {mesh}" for name, address in addresses.items())
    path = cluster.network.folder / "by-hand.cfg"
    path.write_text("\n".join(lines) + "\n")
    # Use a separate session, as a node does: under load the kernel divides CPU time by session.
    command = ("nsenter", f"--net={cluster.hosts[0]}", "haproxy", "-db", "-q", "-f", str(path))
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def _proxies_of(folder: Path) -> list[int]:
    """Return the HAProxy processes of the node with this data directory."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_ours = (entry / "cwd").readlink().is_relative_to(folder) or bytes(folder) in (entry / "cmdline").read_bytes()
            if is_ours and (entry / "comm").read_text() == "haproxy\n":
                found.append(int(entry.name))
    if not found:
        raise CannotMeasureError("the node runs no HAProxy process")
    return found
