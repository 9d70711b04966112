"""An app on the host's kernel, compared with Docker Compose on the same machine, files and images."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any

from bench.macro.daily import DOCKER, REST_S, TIMEOUT_S
from bench.macro.density import total_mib
from bench.macro.namespaces import require_namespaces
from bench.macro.podman import descendants_of
from bench.macro.traffic_lab import KEEP_ALIVE, NEW_CONNECTIONS, run_wrk, warm_up
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.core.units import KIB
from tests.e2e.conftest import PROGRAM
from tests.e2e.homelab.images import TRAEFIK, WHOAMI
from tests.e2e.homelab.lan import Lan, Node, home_lan
from tests.e2e.homelab.reference.images import stand_in

PORTS = {OURS: 8081, DOCKER: 8082}
POLL_S = 0.02
REQUEST_TIMEOUT_S = 0.05
_DATA = "/var/lib/postgresql/data"
_POSTGRES = {"image": "postgres:15", "environment": {"POSTGRES_PASSWORD": "sesame"}}
_SERVE = (
    'echo "server { listen 80; access_log off; return 200 $$VERSION; }" >/etc/nginx/conf.d/default.conf;'
    'exec nginx -g "daemon off;"'
)
_HELPERS = {
    OURS: r"guard\.py|qemu-storage-daemon|slirp4netns|sleep infinity|^(/run/formation/\S*|agent|crun)( |$)",
    DOCKER: "containerd-shim|docker-proxy",
}
_DEPLOYMENTS: tuple[tuple[str, str, list[str]], ...] = (
    ("1", "first up, with the pull", []),
    ("2", "a changed variable, without a volume", []),
    ("3", "", ["config:/config"]),
    ("4", "a changed variable, with a volume", ["config:/config"]),
)
"""The web service's variable, the name of the measurement, and its mounts."""
_PLACES = {"folder": "pgbench in a host folder", "volume": "pgbench in a volume with copies"}

Services = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    """Each has a new node and a new engine, without images."""
    rate_rounds: int
    http_s: int
    pgbench_s: int


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """Formation or Docker on one machine."""

    name: str
    machine: Node

    def up(self, app: str, services: Services) -> None:
        """Deploy an app."""
        (directory := self._directory(app)).mkdir(parents=True, exist_ok=True)
        (directory / "compose.yaml").write_text(json.dumps({"services": services, "volumes": {"data": {}, "config": {}}}))
        self._run(app, *(("up", "--on-host", "--yes") if self.name == OURS else ("compose", "up", "-d")))

    def compose(self, app: str, *arguments: str) -> str:
        """Return the output of a Compose command."""
        return self._run(app, "compose", *arguments)

    def _run(self, app: str, *arguments: str) -> str:
        command = (*self.machine.enter, *(PROGRAM if self.name == OURS else ("docker",)), *arguments)
        options: dict[str, Any] = {"cwd": self._directory(app), "env": self.machine.env, "timeout": TIMEOUT_S}
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)
        if done.returncode:
            raise CannotMeasureError(f"{self.name}: {' '.join(arguments)} ended with {done.returncode}: {done.stderr[-600:]}")
        return str(done.stdout)

    def _directory(self, app: str) -> Path:
        return self.machine.lan.directory / "projects" / str(PORTS[self.name]) / app


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require_namespaces()
    require("qemu-storage-daemon", "slirp4netns", "mmdebstrap", "docker-registry", "skopeo", "wrk", "micromamba")
    for number in sheet.rounds(plan.rounds):
        with _machine() as (lan, systems):
            for system in reversed(systems) if number % 2 else systems:
                _deployments(sheet, system)
            _memory(sheet, lan.nodes[0])
    with _machine() as (lan, systems):
        _http(plan, sheet, lan, systems)
        _pgbench(plan, sheet, lan, systems)


@contextmanager
def _machine() -> Iterator[tuple[Lan, list[System]]]:
    with redirect_stdout(StringIO()), home_lan() as lan:
        for name in ("redis:7", "python:3.11-slim", "postgres:15"):
            lan.publish(name, stand_in(name))
        lan.publish("traefik:3", TRAEFIK)
        lan.publish("whoami", WHOAMI)
        machine = lan.add_node("attic")
        with machine.running_docker():
            yield lan, [System(name=name, machine=machine) for name in PORTS]


def _web(system: System, version: str) -> dict[str, Any]:
    ports = [f"{PORTS[system.name]}:80"]
    return {"image": "python:3.11-slim", "command": ["sh", "-c", _SERVE], "environment": {"VERSION": version}, "ports": ports}


def _deployments(sheet: Sheet, system: System) -> None:
    others: Services = {
        "db": _POSTGRES | {"volumes": [f"data:{_DATA}"]},
        "cache": {"image": "redis:7"},
        "api": {"image": "python:3.11-slim", "command": "python3 -m http.server", "init": True, "depends_on": ["db", "cache"]},
        "proxy": {"image": "traefik:3", "command": "--global.checknewversion=false"},
        "whoami": {"image": "whoami"},
    }
    for version, what, mounts in _DEPLOYMENTS:
        services = {**others, "web": _web(system, version) | {"depends_on": ["api"], "volumes": mounts}}
        if not what:
            system.up("six", services)
            continue
        time.sleep(REST_S)
        with ThreadPoolExecutor(1) as pool:
            started_s = time.monotonic()
            up = pool.submit(system.up, "six", services)
            while system.machine.lan.client.inside(partial(_fetch, system)) != version:
                if (up.done() and up.exception()) or time.monotonic() - started_s > TIMEOUT_S:
                    raise CannotMeasureError(f"{system.name}: version {version} does not respond: {up.exception()}")
                time.sleep(POLL_S)
            sheet.add(f"{what}: until it answers", time.monotonic() - started_s, "s", system=system.name)
            up.result()
            sheet.add(f"{what}: until it also returns", time.monotonic() - started_s, "s", system=system.name)


def _fetch(system: System) -> str:
    """Return the web service's response. It does not wait for the retransmission of a packet that a restart has dropped."""
    with (
        suppress(OSError),
        socket.create_connection((system.machine.address, PORTS[system.name]), REQUEST_TIMEOUT_S) as connection,
    ):
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return connection.recv(KIB).decode().rpartition("\n")[2]
    return ""


def _memory(sheet: Sheet, machine: Node) -> None:
    time.sleep(REST_S)
    for name, pattern in _HELPERS.items():
        found = subprocess.run(("pgrep", "-f", pattern), capture_output=True, text=True, check=False).stdout.split()
        pids = set(map(int, found)).intersection(descendants_of(machine.process.pid if name == OURS else os.getpid()))
        sheet.add("memory of an idle app, beyond its processes", total_mib(pids), "MiB", system=name)


def _http(plan: Plan, sheet: Sheet, lan: Lan, systems: list[System]) -> None:
    client, address = Path(f"/proc/{lan.client.thread_id}/ns/net"), lan.nodes[0].address
    for system in systems:
        system.up("web", {"web": _web(system, "1")})
        warm_up(client, address, PORTS[system.name])
    for load in (KEEP_ALIVE, NEW_CONNECTIONS):
        for system in sheet.turns(plan.rate_rounds, systems):
            output = run_wrk(client, load.arguments(address, PORTS[system.name], seconds=plan.http_s))
            sheet.add(f"HTTP, {load.name}", load.rate(output), load.unit, system=system.name)


def _pgbench(plan: Plan, sheet: Sheet, lan: Lan, systems: list[System]) -> None:
    def pgbench(system: System, service: str, options: str) -> str:
        wait = "until pg_isready -qh 127.0.0.1; do sleep 0.2; done"
        return system.compose("db", "exec", "-T", service, "sh", "-c", f"{wait}; pgbench -U postgres {options} postgres")

    for system in systems:
        (folder := lan.directory / f"postgres-{PORTS[system.name]}").mkdir()
        sources = {"folder": folder, "volume": "data"}
        system.up("db", {name: _POSTGRES | {"volumes": [f"{source}:{_DATA}"]} for name, source in sources.items()})
        for service in _PLACES:
            pgbench(system, service, "--initialize --scale 10")
    # It receives the copies.
    lan.add_node("cellar")
    for service, what in _PLACES.items():
        for system in sheet.turns(plan.rate_rounds, systems):
            output = pgbench(system, service, f"--client 4 --time {plan.pgbench_s}")
            if (found := re.search(r"tps = ([\d.]+)", output)) is None:
                raise CannotMeasureError(f"pgbench gave no result: {output[-600:]}")
            sheet.add(what, float(found[1]), "transactions/s", system=system.name)
