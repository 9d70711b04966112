"""The time of daily Compose commands on three small services, compared with Docker Compose on the same files."""

from __future__ import annotations

import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bench.macro.density import SETTINGS
from bench.macro.namespaces import own_network
from bench.macro.state_network import data_folder, formation_network
from bench.results import OURS
from bench.sheet import CannotMeasureError, Sheet, require
from formation.client.node import Client
from tests.e2e.conftest import PROGRAM
from tests.e2e.docker.engine import debian_docker, running_engine
from tests.e2e.docker.images import push_images
from tests.unit.pack.container_images import running_registry

DOCKER = "Docker Compose"
TIMEOUT_S = 600.0
# Formation removes a stand-in after `up` has returned.
REST_S = 3.0
_COMPLAINT = "the password is not set"
_SERVER = {"image": "base", "init": True, "restart": "always", "command": ["httpd", "-f", "-h", "/seeded"], "expose": ["80"]}
# Docker runs the first check only after the interval.
_CHECK = {"test": ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/file"], "interval": "1s", "start_period": "60s"}

Services = dict[str, dict[str, Any]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The times of one command, from the start of its process."""

    took_s: float
    lines: tuple[tuple[float, str], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Compose:
    """One system's Compose command."""

    system: str
    program: tuple[str, ...]
    env: Mapping[str, str]
    file: Path
    starts_s: Callable[[], float] | None = None
    """Returns how long the services have taken to become ready since the last call."""

    def write(self, services: Services) -> None:
        """Replace the Compose file."""
        self.file.write_text(json.dumps({"name": "daily", "services": services, "volumes": {"data": {}}}))

    def remove(self) -> None:
        """Take the app down, and forget its starts."""
        self("down", "--volumes")
        if self.starts_s is not None:
            self.starts_s()

    def __call__(self, *arguments: str, must_fail: bool = False) -> Run:
        """Run a command. Raises `CannotMeasureError`."""
        command, started_s = (*self.program, "compose", "-f", str(self.file), *arguments), time.monotonic()
        with subprocess.Popen(
            command, env=self.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            assert process.stdout is not None
            limit = threading.Timer(TIMEOUT_S, process.kill)
            limit.start()
            try:
                lines = tuple((time.monotonic() - started_s, line) for line in process.stdout)
            finally:
                limit.cancel()
        if process.returncode != int(must_fail):
            output = "".join(line for _, line in lines)
            raise CannotMeasureError(f"compose {' '.join(arguments)} ended with {process.returncode}: {output[-600:]}")
        return Run(took_s=time.monotonic() - started_s, lines=lines)


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs", "docker-registry", "skopeo")
    # This may download packages, so it comes before the namespace.
    busybox = debian_docker() / "bin/busybox"
    with own_network(), data_folder() as folder, running_registry(folder / "registry") as registry:
        push_images(registry, folder / "layout", busybox)
        with (
            running_engine(folder / "engine", registry_storage=registry.folder) as engine,
            _formation(sheet, folder, registry.host) as ours,
        ):
            docker = Compose(system=DOCKER, program=(*engine.enter, "docker"), env=engine.env, file=ours.file)
            for compose in (ours, docker):
                # This pulls the image, and makes the app VM's image and template.
                compose.write(_services(is_checked=False))
                compose("up", "-d", "--wait")
                compose.remove()
            for compose in sheet.turns(plan.rounds, (ours, docker)):
                with sheet.attempt(compose.system):
                    _working_app(sheet, compose, is_checked=True)
                    _working_app(sheet, compose, is_checked=False)
                    _failing_app(sheet, compose)


@contextmanager
def _formation(sheet: Sheet, folder: Path, mirror: str) -> Iterator[Compose]:
    mirrors = f'registry_mirrors = ["docker.io={mirror}", "docker.io=none"]'
    with formation_network(voter_count=1, settings=(*SETTINGS, mirrors)) as voters:
        client = voters.local.nodes[0].client
        is_emulated = client.get("/v1/status")["host"]["accelerator"] == "tcg"
        sheet.notes.append("Guests were emulated" if is_emulated else "Guests ran with KVM")
        starts_s = partial(_new_starts_s, client, set())
        yield Compose(system=OURS, program=PROGRAM, env=voters.local.env, file=folder / "compose.yaml", starts_s=starts_s)


def _new_starts_s(client: Client, seen: set[tuple[str, int, int]]) -> float:
    """Add up the starts that are not in `seen`, and add them to it. A node may report one several times."""
    events = (each.data for each in client.events({"since": "0", "follow": "0"}) if each and each.kind == "vm.ready")
    new = {(each["object_id"], each["fields"]["generation"], each["fields"]["boot_ms"]) for each in events} - seen
    seen |= new
    return sum(int(boot_ms) for _, _, boot_ms in new) / 1000


def _services(*, is_checked: bool, version: str = "1") -> Services:
    """Each service depends on the previous one, so no two start at the same time."""
    server = _SERVER | ({"healthcheck": _CHECK} if is_checked else {})
    condition = {"condition": "service_healthy" if is_checked else "service_started"}
    return {
        "db": server | {"volumes": ["data:/data"]},
        "api": server | {"depends_on": {"db": condition}},
        "web": server | {"depends_on": {"api": condition}, "environment": {"VERSION": version}},
    }


def _working_app(sheet: Sheet, compose: Compose, *, is_checked: bool) -> None:
    def measure(what: str, *arguments: str) -> None:
        time.sleep(REST_S)
        what, took_s = f"{what}, {'with' if is_checked else 'without'} health checks", compose(*arguments).took_s
        sheet.add(what, took_s, "s", system=compose.system)
        if compose.starts_s is not None and (starts_s := compose.starts_s()):
            sheet.add(f"{what}: beyond the guests' starts", took_s - starts_s, "s")

    compose.write(_services(is_checked=is_checked))
    measure("first up", "up", "-d", "--wait")
    compose.write(_services(is_checked=is_checked, version="2"))
    measure("up after one variable has changed", "up", "-d", "--wait")
    if "2\n" not in (line for _, line in compose("exec", "-T", "web", "sh", "-c", "echo $VERSION").lines):
        raise CannotMeasureError("the service was not updated")
    measure("restart", "restart")
    measure("down", "down", "--volumes")


def _failing_app(sheet: Sheet, compose: Compose) -> None:
    services = _services(is_checked=True)
    services["db"]["command"] = ["sh", "-c", f"echo {_COMPLAINT}; exit 1"]
    compose.write(services)
    run = compose("up", "-d", "--wait", must_fail=True)
    sheet.add("first up of a service that cannot start: until it fails", run.took_s, "s", system=compose.system)
    # Docker does not show the log.
    if compose.system == OURS:
        if not (shown_s := [at_s for at_s, line in run.lines if _COMPLAINT in line]):
            raise CannotMeasureError("the service's log was not shown")
        sheet.add("first up of a service that cannot start: until its log is shown", shown_s[0], "s")
    compose.remove()
