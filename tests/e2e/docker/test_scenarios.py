"""Docker Compose and Formation give the recorded results for the same files, images and steps; see `transcript.py`.

With FORMATION_REWRITE_SCRIPTS=1, a run records Docker's results, and Formation's for the steps that name a difference.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.errors import NotFoundError
from formation.core.manifest import Draft
from formation.core.model.workload.host.on_host import OnHost
from formation.vmm.containers.attached.host_view import find_view
from tests.e2e.docker.engine import REGISTRY, Engine, debian_docker, running_engine
from tests.e2e.docker.images import PROGRAMS, push_images
from tests.e2e.docker.transcript import Result, Scenario, mismatches, read_scenarios, rewrite
from tests.unit.pack.container_images import NEEDS_REGISTRY, LocalRegistry, running_registry

pytestmark = [
    pytest.mark.deep("docker"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(1200),
    NEEDS_REGISTRY,
    pytest.mark.skipif(os.geteuid() != 0, reason="Docker's engine needs root"),
]

STEP_TIMEOUT_S = 300
# `down --volumes` withdraws the permission.
_ON_HOST = """#!/bin/sh
case " $* " in *" up "* | *" run "* | *" create "*) {product} app allow {app} host-kernel >/dev/null 2>&1 </dev/null; esac
FORMATION_ON_HOST=1 exec {product} "$@"
"""
SCENARIOS = pytest.mark.parametrize("scenario", read_scenarios(), ids=lambda each: f"{each.path.stem}-{each.name}")


@dataclass(frozen=True, kw_only=True)
class Product:
    directory: Path
    env: dict[str, str]
    removal: str
    """The command that removes the project $NAME."""
    preparation: str = ":"
    """The command before the first step of the project $NAME."""
    enter: tuple[str, ...] = ()

    def play(self, scenario: Scenario) -> list[Result]:
        """Run all steps, also after a failure, in a directory that has room for `../outside`."""
        project = Path(tempfile.mkdtemp(dir=self.directory), scenario.name)
        project.mkdir()
        for name, text in scenario.files.items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(text)
        assert not (prepared := self._run(f"NAME={scenario.name}; {self.preparation}", project)).status, prepared.errors
        try:
            results = [self._run(step.command, project) for step in scenario.steps]
        finally:
            removed = self._run(f"NAME={scenario.name}; {self.removal}", project.parent)
        assert removed.status in (0, NotFoundError.exit_status), removed.errors
        return results

    def _run(self, command: str, directory: Path) -> Result:
        shell = (*self.enter, "timeout", "--kill-after=10", str(STEP_TIMEOUT_S), "bash", "-o", "pipefail", "-ec", command)
        env = self.env | {"PATH": f"{PROGRAMS}:{self.env['PATH']}", "HOME": str(directory.parent), "LC_ALL": "C.UTF-8"}
        done = subprocess.run(
            shell, cwd=directory, env=env, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
        )
        assert "Traceback" not in done.stderr, done.stderr
        # Compose 2.26 clears the line before each one of a log, even in a pipe.
        output = done.stdout.replace(str(directory), "$PWD").replace("\x1b[2K", "")
        return Result(output, done.returncode, done.stderr)


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    """A short path for sockets. It is not below /tmp, where a bind mount means the guest's own /tmp."""
    path, umask = Path(tempfile.mkdtemp(prefix="formation-tests-", dir="/srv")), os.umask(0o022)
    yield path
    os.umask(umask)
    shutil.rmtree(path)


@pytest.fixture(scope="module")
def registry(directory: Path) -> Iterator[LocalRegistry]:
    with running_registry(directory / "registry") as running:
        push_images(running, directory / "layout", debian_docker() / "bin/busybox")
        yield running


@pytest.fixture(scope="module")
def engine(directory: Path, registry: LocalRegistry) -> Iterator[Engine]:
    with running_engine(directory / "engine", registry_storage=registry.folder) as running:
        yield running


@pytest.fixture(scope="module")
def docker(directory: Path, engine: Engine) -> Product:
    return Product(
        directory=directory,
        env=engine.env | {"PRODUCT": "docker", "REGISTRY": REGISTRY},
        removal="compose -p $NAME down --volumes --remove-orphans --timeout 0",
        enter=engine.enter,
    )


@pytest.fixture(scope="module")
def formation(directory: Path, registry: LocalRegistry, engine: Engine) -> Iterator[Product]:
    yield from _node(directory, registry, engine)


@pytest.fixture(scope="module")
def second_formation(directory: Path, registry: LocalRegistry, engine: Engine) -> Iterator[Product]:
    """A node keeps the data of bind mounts after `down --volumes`, so it can play each scenario only once."""
    yield from _node(directory, registry, engine)


def _node(directory: Path, registry: LocalRegistry, engine: Engine) -> Iterator[Product]:
    """One node. Its Dockerfiles are built by the same engine."""
    draft = Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))
    mirrors = f'registry_mirrors = ["docker.io={registry.host}", "docker.io=none"]'
    with local_network(draft, node_settings=(mirrors,)) as network:
        env = {
            "PRODUCT": str(Path(sys.executable).with_name("formation")),
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            "REGISTRY": registry.host,
            "FORMATION_CONFIG": network.env["FORMATION_CONFIG"],
            "FORMATION_BUILDER": "docker",
        }
        yield Product(directory=directory, env=engine.env | env, removal='"$PRODUCT" down -p $NAME --volumes --yes')


def check(scenario: Scenario, product: Product, *, is_docker: bool) -> None:
    results = product.play(scenario)
    found = list(mismatches(scenario.steps, results, is_docker=is_docker))
    if found and os.environ.get("FORMATION_REWRITE_SCRIPTS"):
        for step, result in zip(scenario.steps, results, strict=True):
            setattr(step, "on_docker" if is_docker else "on_formation", str(result))
        rewrite(scenario)
    if found:
        pytest.fail("\n\n".join(found), pytrace=False)


@SCENARIOS
def test_on_docker(scenario: Scenario, docker: Product) -> None:
    check(scenario, docker, is_docker=True)


@SCENARIOS
def test_on_formation(scenario: Scenario, formation: Product) -> None:
    check(scenario, formation, is_docker=False)


@SCENARIOS
def test_on_the_host(scenario: Scenario, second_formation: Product) -> None:
    formation = second_formation
    if (
        any("memory.max" in step.command for step in scenario.steps)
        and "memory" not in find_view(OnHost(), is_privileged=False).controllers
    ):
        pytest.xfail("this machine's cgroup v2 has no memory controller")
    (wrapper := formation.directory / "on-host").write_text(
        _ON_HOST.format(product=formation.env["PRODUCT"], app=scenario.name)
    )
    wrapper.chmod(0o755)
    # `notify` claims the node.
    on_host = replace(formation, env=formation.env | {"PRODUCT": str(wrapper)}, preparation='"$PRODUCT" notify list')
    check(scenario, on_host, is_docker=False)
