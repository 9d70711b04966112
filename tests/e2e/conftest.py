"""A real cluster for the end-to-end tests: node processes on loopback, guests in QEMU."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from formation.cli.demo.local_network import LocalCluster, LocalNode, local_network
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import FormationError
from formation.core.linux.architecture import NATIVE
from formation.core.manifest import read_draft
from tests.e2e.forked_command import run_forked
from tests.runner.schedule import SHARING_A_CLUSTER

ROOT = Path(__file__).parents[2]
PROGRAM = (sys.executable, "-m", "formation")
# Creating a VM under emulation takes 5 s on an idle machine, but CI shares its two cores.
CREATE_TIMEOUT_S = 180
POLL_PAUSE_S_MAX = 1.5


def missing_tools() -> list[str]:
    path = os.environ.get("PATH", "") + ":/usr/sbin:/sbin"
    return [tool for tool in (NATIVE.qemu_program, "mke2fs", "dpkg-deb", "apt-get") if shutil.which(tool, path=path) is None]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip VM tests if a tool is missing, except in CI."""
    missing = missing_tools()
    if not missing or os.environ.get("CI"):
        return
    for item in items:
        if item.get_closest_marker("vm"):
            item.add_marker(
                pytest.mark.skip(reason=f"this machine lacks {', '.join(missing)}: ./bootstrap setup says how to get it")
            )


@pytest.fixture(scope="module", autouse=True)
def qemu_only() -> Iterator[None]:
    """Hide Cloud Hypervisor from the nodes, because these tests inspect QEMU's processes. tests/kvm covers both."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FORMATION_CLOUD_HYPERVISOR", "/nonexistent")
        yield


class Commands:
    """Runs `formation` commands against one cluster."""

    def __init__(self, network: LocalCluster, env: dict[str, str] | None = None) -> None:
        self.network = network
        self._env = env or {}

    def start(self, *arguments: str, node: LocalNode | None = None) -> subprocess.Popen[str]:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen([*PROGRAM, *arguments], env=self._environment(node), text=True, **pipes)

    def _environment(self, node: LocalNode | None) -> dict[str, str]:
        return self.network.env | self._env | ({} if node is None else {"FORMATION_HOST": str(node.socket)})

    def __call__(
        self, *arguments: str, node: LocalNode | None = None, status: int | None = 0, timeout_s: float = CREATE_TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        result = self._run(arguments, node, timeout_s)
        if status is not None:
            assert result.returncode == status, f"{arguments}\n{result.stdout}\n{result.stderr}\n{self.logs()}"
        assert "Traceback" not in result.stderr, result.stderr
        return result

    def _run(self, arguments: tuple[str, ...], node: LocalNode | None, timeout_s: float) -> subprocess.CompletedProcess[str]:
        env = self._environment(node)
        try:
            if env.get("PYTHONPATH") == os.environ.get("PYTHONPATH"):
                return run_forked(arguments, env=env, timeout_s=timeout_s)
            # This is another version's command.
            command = [*PROGRAM, *arguments]
            return subprocess.run(command, env=env, text=True, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout_s)
        except subprocess.TimeoutExpired as exc:
            output = f"{exc.stdout}\n{exc.stderr}\n{self.logs()}"
            raise AssertionError(f"formation {arguments} did not end in {timeout_s} s\n{output}") from None

    def json(self, *arguments: str, node: LocalNode | None = None) -> Any:
        return json.loads(self(*arguments, "-o", "json", node=node).stdout)

    def logs(self) -> str:
        return "\n".join(f"--- {node.name}\n{node.log_tail()}" for node in self.network.nodes)


def wait_for(condition: Callable[[], bool], *, what: str, timeout_s: float = 60.0) -> None:
    """Poll until the condition holds. A retryable error, such as that of a node that is behind, counts as not yet."""
    deadline = time.monotonic() + timeout_s
    while True:
        error, started_s = None, time.monotonic()
        try:
            if condition():
                return
        except FormationError as exc:
            if not exc.retryable:
                raise
            error = exc
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout_s} s waiting for: {what}") from error
        pause_after_poll(started_s)


def pause_after_poll(started_s: float) -> None:
    """Sleep between two polls. One that runs a command takes a core from the nodes and guests that it waits for."""
    time.sleep(min(max(0.2, 2 * (time.monotonic() - started_s)), POLL_PAUSE_S_MAX))


def paths_under(folder: Path) -> list[Path]:
    """List all but the directories below a running node's folder. `rglob` fails if the node removes a directory meanwhile."""
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


def hypervisors_of(vm_id: str) -> set[int]:
    """Return the ids of the QEMU processes, on any node, whose command line names this VM."""
    found = set()
    for entry in os.scandir("/proc"):
        try:
            arguments = Path(f"/proc/{entry.name}/cmdline").read_bytes().split(b"\0") if entry.name.isdigit() else []
        except OSError:
            continue
        if arguments and arguments[0].rpartition(b"/")[2].startswith(b"qemu") and vm_id.encode() in arguments:
            found.add(int(entry.name))
    return found


class HelloCluster:
    """A four-node cluster with the hello image, which starts at its first use."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._network: LocalCluster | None = None

    def open(self) -> LocalCluster:
        if self._network is None:
            network = self._stack.enter_context(local_network(read_draft(ROOT / "peers" / "demo.toml")))
            Commands(network)("image", "build", str(ROOT / "examples" / "hello"))
            self._network = network
        return self._network

    def close(self) -> None:
        self._network = None
        self._stack.close()


_shared = HelloCluster()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Keep the shared cluster only if it is clean, and the next test uses it."""
    with ExitStack() as stack:
        stack.callback(_shared.close)
        yield
        if nextitem is not None and nextitem.nodeid.startswith(SHARING_A_CLUSTER):
            stack.pop_all()


def pytest_sessionfinish() -> None:
    _shared.close()


@pytest.fixture
def formation(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Commands]:
    """A four-node cluster with the hello image on its first node. A test that shares one gets a new account."""
    if not request.node.nodeid.startswith(SHARING_A_CLUSTER):
        with closing(HelloCluster()) as own:
            yield Commands(own.open())
        return
    network, key_file = _shared.open(), tmp_path_factory.mktemp("account") / "account.key"
    write_key_file(key_file, KeyPair.generate())
    commands = Commands(replace(network, env=network.env | {"FORMATION_ACCOUNT_KEY": str(key_file)}))
    yield commands
    for node in network.nodes:
        if not node.is_running:
            network.start(node)
    network.wait_until_meshed()
    while vms := commands.json("vm", "list"):
        commands("vm", "delete", vms[0]["vm_id"], "--yes", "--force")
    wait_for(lambda: not any(node.client.rows("/v1/vms", "vms") for node in network.nodes), what="no account has a VM left")
    wait_for(lambda: not list(network.folder.glob("*/vms/vm-*")), what="no node has a VM's directory left")
