"""An app whose services share one VM, compared with the same Compose file with a VM for each service.

Memory is the proportional set size of all processes that the node has started.
"""

from __future__ import annotations

import json
import re
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

from bench.macro.density import IMAGE, TIMEOUT_S, node_with_image, total_mib, translated_mib
from bench.macro.namespaces import require_namespaces
from bench.macro.podman import descendants_of
from bench.macro.state_network import data_folder
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.core.units import KIB
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands, hypervisors_of

SEPARATE = "a VM each"
WRITERS = (
    (OURS, "writer", "/data"),
    ("a private volume", "writer", "/private"),
    ("a private volume in its own VM", "alone", "/private"),
)
"""Who creates small files: the system, the service and the directory."""
LAYOUTS = {OURS: "shared", SEPARATE: "own"}
# A request that takes longer is lost. None is repeated.
REQUEST_TIMEOUT_S = 10.0
REQUEST_PAUSE_S = 0.2
_SERVER_MEMORY = "for dir in /proc/[0-9]*; do grep -qsE '^(nginx|redis)' $dir/comm && cat $dir/smaps_rollup; done; true"
_ANONYMOUS = re.compile(r"^Pss_Anon:\s+(\d+) kB", re.MULTILINE)
_CREATE_FILES = """
import os, sys, tempfile, time
folder, started_s = tempfile.mkdtemp(dir=sys.argv[2]), time.monotonic()
for number in range(int(sys.argv[1])):
    with open(f"{folder}/{number}", "wb") as file:
        file.write(bytes(1024))
os.sync()
print(time.monotonic() - started_s)
"""

Services = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    memory_rounds: int
    """This many of the rounds also measure the memory and an update, which take several minutes."""
    service_count: int
    further_count: int
    """The services that are added to the running app."""
    settle_s: float
    file_count: int
    file_rounds: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A program that a service runs, and a request to it."""

    command: tuple[str, ...]
    port: int
    request: bytes
    response: bytes

    def responds(self, address: tuple[str, int]) -> bool:
        """Send the request once."""
        try:
            with socket.create_connection(address, timeout=REQUEST_TIMEOUT_S) as connection:
                connection.sendall(self.request)
                return connection.recv(KIB).startswith(self.response)
        except OSError:
            return False


SERVERS = (
    Server(command=("nginx", "-g", "daemon off;"), port=80, request=b"HEAD / HTTP/1.0\r\n\r\n", response=b"HTTP/1.1 200"),
    Server(command=("redis-server", "--save", "", "--protected-mode", "no"), port=6379, request=b"PING\r\n", response=b"+PONG"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class App:
    """One Compose app. Its name is the value of `x-formation.vm`."""

    formation: Commands
    folder: Path
    name: str

    def up(self, services: Services) -> float:
        """Deploy these services, and return the time until all are ready."""
        file = self.folder / "compose.yaml"
        volumes = {mount.partition(":")[0]: None for each in services.values() for mount in each.get("volumes", ())}
        content = {"name": self.name, "x-formation": {"vm": self.name}, "services": services, "volumes": volumes}
        file.write_text(json.dumps(content))
        started_s = time.monotonic()
        self.formation("up", "-f", str(file), timeout_s=TIMEOUT_S)
        return time.monotonic() - started_s

    @contextmanager
    def running(self, services: Services) -> Iterator[float]:
        """Yield the result of `up`, and then remove the app."""
        yield self.up(services)
        self.formation("down", "-p", self.name, "--volumes", "--yes", timeout_s=TIMEOUT_S)

    def run(self, service: str, *command: str) -> str:
        """Return the output of a command in a service."""
        return self.formation("exec", f"{self.name}-{service}", "--", *command).stdout

    def vms(self) -> dict[str, Any]:
        """Return the node's VM records by name."""
        return {vm["spec"]["name"]: vm for vm in self.formation.network.nodes[0].client.rows("/v1/vms", "vms")}

    def endpoint(self, number: int) -> tuple[Server, tuple[str, int]]:
        """Return a service's program, and its published address."""
        status = self.vms()[f"{self.name}-s{number}"]["status"]
        return SERVERS[number % len(SERVERS)], (status["address"], status["ports"][0][2])


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require_namespaces()
    require("qemu-system-x86_64", "mke2fs", "mmdebstrap", "docker-registry", "skopeo")
    with (
        data_folder() as folder,
        hub_mirror(folder / "registry", IMAGE) as registry,
        node_with_image(sheet, registry.host) as (formation, node_pid),
    ):
        apps = {system: App(formation=formation, folder=folder, name=layout) for system, layout in LAYOUTS.items()}
        # This comes first, because it also makes the images and templates of both kinds of VM.
        _small_files(plan, sheet, apps[OURS])
        for system in sheet.turns(plan.rounds, tuple(apps)):
            app, count = apps[system], plan.service_count
            with app.running(_services(1)) as one_s:
                sheet.add("time until ready", one_s, "s", system=system, at=1)
            with app.running(_services(count)) as all_s:
                sheet.add("time until ready", all_s, "s", system=system, at=count)
                sheet.add("time until ready, relative to one service", all_s / one_s, "times", system=system, at=count)
                if sheet.round < plan.memory_rounds:
                    _memory(plan, sheet, system, app, node_pid)
                    _update(plan, sheet, system, app)


def _services(count: int) -> dict[str, dict[str, Any]]:
    servers = (SERVERS[number % len(SERVERS)] for number in range(count))
    # The capability is for reading the memory of nginx's workers, which have another user.
    return {
        f"s{number}": {"image": IMAGE, "command": server.command, "ports": [str(server.port)], "cap_add": ["SYS_PTRACE"]}
        for number, server in enumerate(servers)
    }


def _small_files(plan: Plan, sheet: Sheet, app: App) -> None:
    sharer = {"image": IMAGE, "command": SERVERS[0].command, "volumes": ["both:/data"]}
    writer = sharer | {"volumes": ["both:/data", "first:/private"]}
    alone = sharer | {"volumes": ["second:/private"], "x-formation": {"vm": "own"}}
    with app.running({"writer": writer, "reader": sharer, "alone": alone}):
        for system, service, directory in sheet.turns(plan.file_rounds, WRITERS):
            took_s = float(app.run(service, "python3", "-c", _CREATE_FILES, str(plan.file_count), directory))
            sheet.add("creating a small file on a shared volume", 1000 * took_s / plan.file_count, "ms", system=system)
        if int(app.run("reader", "sh", "-c", "find /data/tmp* -type f | wc -l")) != plan.file_rounds * plan.file_count:
            raise CannotMeasureError("the second service does not see all files of the first")


def _memory(plan: Plan, sheet: Sheet, system: str, app: App, node_pid: int) -> None:
    def measure(service_count: int) -> float:
        time.sleep(plan.settle_s)
        pids = descendants_of(node_pid)
        all_mib, code_mib = total_mib(pids), sum(map(translated_mib, pids))
        vm_count = sum(bool(hypervisors_of(vm["vm_id"])) for vm in app.vms().values())
        if vm_count != (1 if system == OURS else service_count):
            raise CannotMeasureError(f"{system}: {service_count} services run in {vm_count} VMs")
        sheet.add("host memory", all_mib, "MiB", system=system, at=service_count)
        sheet.add("host memory without translation caches", all_mib - code_mib, "MiB", system=system, at=service_count)
        return all_mib - code_mib

    count = plan.service_count + plan.further_count
    before_mib = measure(plan.service_count)
    app.up(_services(count))
    added_mib = (measure(count) - before_mib) / plan.further_count
    own_mib = mean(_server_mib(app, f"s{number}") for number in range(count - len(SERVERS), count))
    sheet.add("memory per further service, beyond its processes", added_mib - own_mib, "MiB", system=system)


def _server_mib(app: App, service: str) -> float:
    if not (sizes_kib := _ANONYMOUS.findall(app.run(service, "sh", "-c", _SERVER_MEMORY))):
        raise CannotMeasureError(f"the server of {service} does not run")
    return sum(map(int, sizes_kib)) / KIB


def _update(plan: Plan, sheet: Sheet, system: str, app: App) -> None:
    """Replace the first service, while each of the other original ones gets requests."""
    services, done = _services(plan.service_count + plan.further_count), threading.Event()
    services["s0"]["environment"] = {"RELEASE": "2"}

    def keep_requesting(server: Server, address: tuple[str, int]) -> list[bool]:
        results = [server.responds(address)]
        while not done.wait(REQUEST_PAUSE_S):
            results.append(server.responds(address))
        return results

    with ThreadPoolExecutor(plan.service_count) as pool:
        try:
            clients = [pool.submit(keep_requesting, *app.endpoint(number)) for number in range(1, plan.service_count)]
            sheet.add("update of one service", app.up(services), "s", system=system)
        finally:
            done.set()
    if app.run("s0", "sh", "-c", "echo $RELEASE").strip() != "2":
        raise CannotMeasureError(f"{system}: the service was not updated")
    results = [result for client in clients for result in client.result()]
    sheet.add("update of one service: requests to the others", len(results), "requests", system=system)
    sheet.add("update of one service: requests that the others lose", results.count(False), "requests", system=system)
