"""HTTP between two real guests over the mesh: IPv4 compared with IPv6, on one node and between two."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from bench.macro.traffic_lab import BULK, GUEST_WRK, KEEP_ALIVE, TIMEOUT_S, Load, request_count, traffic_lab
from bench.results import OURS
from bench.sheet import Sheet
from tests.e2e.lab_node import wait_for

IPV4, IPV6 = f"{OURS}, IPv4", "IPv6"
SERVERS = {"near": "one node", "far": "two nodes"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    seconds: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    with traffic_lab(sheet, {"client": "n1", "near": "n1", "far": "n2"}) as (_, formation):

        def run(load: Load, address: str) -> str:
            arguments = load.arguments(address, 80, seconds=plan.seconds)
            done = formation("vm", "exec", "client", "--", *GUEST_WRK, *arguments, status=None)
            return done.stdout + done.stderr

        def warm_up(address: str) -> None:
            attempt = partial(run, KEEP_ALIVE, address)
            wait_for(lambda: request_count(attempt()) > 0, f"{address} responds", TIMEOUT_S, why=attempt)

        for server, placement in SERVERS.items():
            vm = formation.json("vm", "show", server)
            addresses = {IPV4: vm["mesh_ipv4"], IPV6: vm["mesh_address"]}
            for address in addresses.values():
                warm_up(address)
            for load in (KEEP_ALIVE, BULK):
                for system in sheet.turns(plan.rounds, list(addresses)):
                    sheet.add(f"{placement}: {load.name}", load.rate(run(load, addresses[system])), load.unit, system=system)
