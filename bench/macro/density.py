"""The host's memory and CPU for many idle services without sizes, compared with podman running the same images.

Memory is the proportional set size, so a page that several processes share counts once.
"""

from __future__ import annotations

import json
import re
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

from bench.macro.namespaces import require_namespaces
from bench.macro.podman import Podman, descendants_of, private_podman
from bench.macro.state_network import cpu_s, data_folder, formation_network
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.core.units import KIB
from tests.e2e.app_images import hub_mirror
from tests.e2e.conftest import Commands, hypervisors_of, wait_for

PODMAN = "podman"
IMAGE = "python:3.11-slim"
# Two common servers, which take turns.
SERVERS = (("nginx", "-g", "daemon off;"), ("redis-server", "--save", ""))
# What a host with two cores and 8 GiB offers by default.
SETTINGS = ('hypervisor = "qemu"', "vcpus = 4", "memory_mib = 7168")
# A Compose file has at most 64 services.
APP_SERVICE_COUNT = 50
# Reading a guest changes its memory, so only two of each server are read.
SAMPLE_COUNT = 2 * len(SERVERS)
BURST_MIB = 300
_BURST = f"data = b'x' * ({BURST_MIB} << 20)"
# A hundred emulated guests take minutes to start on two cores.
TIMEOUT_S = 1800
# `exec` runs in the service's PID namespace.
_OWN_PROCESSES = "for dir in /proc/[0-9]*; do grep -qs /service $dir/cgroup && cat $dir/smaps_rollup; done; true"
_PSS = re.compile(r"^Pss:\s+(\d+) kB", re.MULTILINE)
# Translated code is in the only mappings that are both writable and executable.
_CODE_MAPPING = re.compile(r"^\S+ rwx. .*?^Pss:\s+(\d+) kB", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    service_count: int
    sleeper_count: int
    sleep_after_s: int
    settle_s: float
    idle_s: float
    freed_s: float
    """How long after a burst the memory is measured."""


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require_namespaces()
    require("qemu-system-x86_64", "mke2fs", "mmdebstrap", "docker-registry", "skopeo")
    with data_folder() as folder, hub_mirror(folder / "registry", IMAGE) as registry:
        with sheet.attempt(PODMAN), private_podman(folder / "podman") as podman:
            podman("pull", "--quiet", "--tls-verify=false", image := f"{registry.host}/library/{IMAGE}")
            _containers(plan, sheet, podman, image)
        with node_with_image(sheet, registry.host) as (formation, node_pid):
            _services(plan, sheet, formation, folder, node_pid)
            _sleepers(plan, sheet, formation, folder, node_pid)


@contextmanager
def node_with_image(sheet: Sheet, mirror: str, *, voter_count: int = 1) -> Iterator[tuple[Commands, int]]:
    """Start the nodes, import `IMAGE` from a local registry, and yield the first node's commands and process id."""
    mirrors = f'registry_mirrors = ["docker.io={mirror}", "docker.io=none"]'
    with formation_network(voter_count=voter_count, settings=(*SETTINGS, mirrors)) as voters:
        formation, (node_pid, *_) = Commands(voters.local), voters.pids()
        is_emulated = voters.local.nodes[0].client.get("/v1/status")["host"]["accelerator"] == "tcg"
        sheet.notes.append("Guests were emulated" if is_emulated else "Guests ran with KVM")
        formation("image", "import", f"oci:docker.io/library/{IMAGE}", timeout_s=TIMEOUT_S)
        yield formation, node_pid


def _containers(plan: Plan, sheet: Sheet, podman: Podman, image: str) -> None:
    started_s = time.monotonic()
    for number in range(plan.service_count):
        podman("run", "--detach", f"--name=s{number}", image, *SERVERS[number % len(SERVERS)])
    sheet.add("time until all run", time.monotonic() - started_s, "s", system=PODMAN, at=plan.service_count)
    _idle(plan, sheet, PODMAN, podman.pids)
    if len(podman("ps", "--quiet").split()) != plan.service_count:
        raise CannotMeasureError("a container has ended")
    monitors = [pid for pid in podman.pids() if _read(pid, "comm") == "conmon\n"]
    sheet.add("memory per service beyond its processes", total_mib(monitors) / plan.service_count, "MiB", system=PODMAN)
    _burst(plan, sheet, PODMAN, podman.pids, lambda: podman("exec", "s0", "python3", "-c", _BURST))


def _services(plan: Plan, sheet: Sheet, formation: Commands, folder: Path, node_pid: int) -> None:
    count = plan.service_count
    services = {f"s{number}": {"command": SERVERS[number % len(SERVERS)]} for number in range(count)}
    sheet.add("time until all run", _up(formation, folder, "idle", services), "s", at=count)

    def pids() -> list[int]:
        return [node_pid, *descendants_of(node_pid)]

    _idle(plan, sheet, OURS, pids)
    guests = {vm["spec"]["name"]: hypervisors_of(vm["vm_id"]) for vm in _running(formation, count)}
    code_mib = sum(translated_mib(pid) for own in guests.values() for pid in own)
    # This includes the guards, and whatever else the node has started.
    others_mib = total_mib(descendants_of(node_pid)) - code_mib
    own_mib = mean(_own_mib(formation, f"idle-s{number}") for number in range(min(count, SAMPLE_COUNT)))
    sheet.add("translation cache per service", code_mib / count, "MiB")
    sheet.add("memory of a service's own processes", own_mib, "MiB")
    sheet.add("memory per service beyond its processes", others_mib / count - own_mib, "MiB")
    _burst(plan, sheet, OURS, lambda: guests["idle-s0"], lambda: formation("exec", "idle-s0", "--", "python3", "-c", _BURST))
    formation("down", "-p", "idle", "--yes", timeout_s=TIMEOUT_S)


def _sleepers(plan: Plan, sheet: Sheet, formation: Commands, folder: Path, node_pid: int) -> None:
    count = plan.sleeper_count
    service = {"command": SERVERS[0], "ports": ["80"], "x-formation": {"sleep_after": f"{plan.sleep_after_s}s"}}
    for first in range(0, count, APP_SERVICE_COUNT):
        names = (f"s{number}" for number in range(first, min(count, first + APP_SERVICE_COUNT)))
        _up(formation, folder, f"sleepy{first}", dict.fromkeys(names, service))
    wait_for(lambda: all(vm["status"]["is_asleep"] for vm in _running(formation, count)), what="all sleep", timeout_s=TIMEOUT_S)
    sheet.add("memory of all while asleep, with the node", total_mib([node_pid, *descendants_of(node_pid)]), "MiB", at=count)
    for vm in _running(formation, count):
        started_s = time.monotonic()
        with socket.create_connection((vm["status"]["address"], vm["status"]["ports"][0][2]), timeout=TIMEOUT_S) as connection:
            connection.sendall(b"HEAD / HTTP/1.0\r\n\r\n")
            if not connection.recv(KIB).startswith(b"HTTP/1.1 200"):
                raise CannotMeasureError(f"{vm['spec']['name']} did not respond after its sleep")
        sheet.add("first response of each in turn", time.monotonic() - started_s, "s", at=count)


def _up(formation: Commands, folder: Path, name: str, services: Mapping[str, Mapping[str, Any]]) -> float:
    file = folder / f"{name}.yaml"
    with_image = {key: {"image": IMAGE, **each} for key, each in services.items()}
    file.write_text(json.dumps({"name": name, "x-formation": {"vm": "own"}, "services": with_image}))
    started_s = time.monotonic()
    formation("up", "-f", str(file), timeout_s=TIMEOUT_S)
    return time.monotonic() - started_s


def _running(formation: Commands, count: int) -> list[dict[str, Any]]:
    vms = formation.network.nodes[0].client.rows("/v1/vms", "vms")
    if len(running := [vm for vm in vms if vm["phase"] == "running"]) != count:
        raise CannotMeasureError(f"{len(running)} of {count} services run")
    return running


def _idle(plan: Plan, sheet: Sheet, system: str, pids: Callable[[], Sequence[int]]) -> None:
    time.sleep(plan.settle_s)
    before, started_s = {pid: cpu_s(pid) for pid in pids()}, time.monotonic()
    time.sleep(plan.idle_s)
    used_s = sum(cpu_s(pid) - before.get(pid, 0) for pid in pids())
    sheet.add(
        "idle CPU of all", 100 * used_s / (time.monotonic() - started_s), "% of a core", system=system, at=plan.service_count
    )
    sheet.add("memory of all", total_mib(pids()), "MiB", system=system, at=plan.service_count)


def _burst(plan: Plan, sheet: Sheet, system: str, pids: Callable[[], Iterable[int]], allocate: Callable[[], object]) -> None:
    def measure() -> float:
        return total_mib(pids()) - sum(map(translated_mib, pids()))

    idle_mib = measure()
    allocate()
    time.sleep(plan.freed_s)
    sheet.add(f"memory above idle after freeing {BURST_MIB} MiB", max(0, measure() - idle_mib), "MiB", system=system)


def total_mib(pids: Iterable[int]) -> float:
    """Return the proportional set size of these processes."""
    return sum(_pss_mib(_PSS, _read(pid, "smaps_rollup")) for pid in pids)


def translated_mib(pid: int) -> float:
    """Return the size of an emulator's translation cache."""
    return _pss_mib(_CODE_MAPPING, _read(pid, "smaps"))


def _pss_mib(pattern: re.Pattern[str], text: str) -> float:
    return sum(map(int, pattern.findall(text))) / KIB


def _read(pid: int, name: str) -> str:
    """Return a file of a process; empty if that has exited."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def _own_mib(formation: Commands, name: str) -> float:
    """Return the memory of a service's processes, as its guest sees it."""
    output = formation("exec", name, "--", "sh", "-c", _OWN_PROCESSES).stdout
    return _pss_mib(_PSS, output)
