"""`formation demo`: run a cluster of real nodes and real guests on this machine.

The demo prints and runs the same commands that a user would type. Everything it creates is under one temporary directory, and
is removed on success, failure or Ctrl-C unless `--keep` is given.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

from formation.api.mesh import GET_MESH
from formation.api.node import GET_STATUS
from formation.api.state import GET_OP
from formation.api.vms import GET_VM
from formation.cli.demo.local_network import LocalCluster, LocalNode, end_processes_of
from formation.cli.demo.machines import Machines
from formation.core.errors import FormationError, HostError, NotFoundError, UsageError
from formation.core.linux.architecture import NATIVE
from formation.core.linux.packages import find_program, install_hint
from formation.core.manifest import Draft, read_draft

CATCH_UP_TIMEOUT_S = 60.0
PAGE_TIMEOUT_S = 20.0
WORKER = "worker"
"""The node that does not vote."""
# A sync round can overtake the gossip on a busy machine, which is harmless but not what the step shows.
GOSSIP_ATTEMPT_COUNT = 8
_PAGE_SIZE_MAX_BYTES = 64 * 1024
_STEP_TEXT_WIDTH = 64
_PROGRAMS = (NATIVE.qemu_program, "mke2fs", "apt-get", "dpkg-deb", "as")


def run_demo(*, keep: bool = False, stop: Path | None = None) -> None:
    """Run the demo.

    Args:
      keep: leave the nodes and guests running, and suggest what to try next.
      stop: instead, end the kept demo in this directory.

    Raises:
      FormationError: a step failed.
    """
    if stop is not None:
        _stop_kept(stop)
        return
    _check_host()
    draft = read_draft(_bundled_path("peers/demo.toml"))
    # Turn SIGTERM into an exception, so that the `finally` block cleans up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    machines = Machines(show=lambda command: _print(f"$ {command}"))
    is_kept = False
    try:
        _Demo(machines).run(draft)
        is_kept = keep
        if keep:
            _print_next_steps(machines.cluster)
    finally:
        if not is_kept:
            # A second Ctrl-C must not interrupt the clean-up.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            machines.close()


class _Demo:
    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._steps: list[tuple[str, float]] = []

    @property
    def _network(self) -> LocalCluster:
        return self._machines.cluster

    def run(self, draft: Draft) -> None:
        """Run all steps with the draft's voters, then print their times."""
        self._machines.found(draft.name, *draft.voters[0])
        network = self._network
        with self._step(f"{len(draft.voters) - 1} more voters and a worker joined by invitation"):
            voters, worker = self._invite(draft)
        names = ", ".join(node.name for node in voters)
        quorum_size = voters[0].client.fetch(GET_STATUS)["network"]["quorum_size"]
        _print(f"Cluster {draft.name}: voters {names}; quorum {quorum_size} of {len(voters)}; {worker.name} does not vote")
        for warning in network.nodes[0].client.fetch(GET_STATUS)["warnings"]:
            if "sandbox" in warning["text"]:
                _print(f"warning: {warning['text']}\n  → {warning['hint']}")
        with self._step("image built"):
            self._formation("image", "build", str(_bundled_path("examples/hello")))
        with self._step(f"first VM announced by gossip, and running on {worker.name}"):
            self._create_by_gossip("web", worker)
        with self._step("page fetched over the published port"):
            self._show_page("web")
        victim = voters[-1]
        with self._step(f"{victim.name} killed with SIGKILL, second VM created with {len(voters) - 1} of {len(voters)}"):
            _print(f"\n$ kill -9 {victim.process.pid if victim.process else 0}    # node {victim.name}")
            network.kill(victim)
            self._formation("vm", "create", "hello", "web2")
            self._show_page("web2")
        with self._step(f"{victim.name} restarted and caught up"):
            network.start(victim)
            network.wait_until_meshed(voters)
            self._await_caught_up(victim)
            self._formation("ps", host=victim)
        if all(node.client.fetch(GET_MESH)["peers"] for node in network.nodes):
            with self._step("first VM reached by name from the second"):
                self._formation("exec", "web2", "wget", "--spider", "http://web/")
        else:
            _print("\nThe nodes have no mesh, so their VMs cannot reach each other; formation doctor gives the cause.")
        _print("\nTimings:")
        for text, took_s in self._steps:
            _print(f"  {text:<{_STEP_TEXT_WIDTH}} {took_s:6.1f} s")

    def _invite(self, draft: Draft) -> tuple[list[LocalNode], LocalNode]:
        machines = self._machines
        # The founder's account administers every voter, so each one is approved without a further command.
        for name, addresses in draft.voters[1:]:
            machines.join(name, addresses, is_voter=True, options=("--trust-inviter",))
        voters, worker = list(machines.cluster.nodes), machines.join(WORKER, is_voter=False)
        for node in machines.cluster.nodes:
            machines.wait_joined(node, is_voter=node is not worker)
        machines.cluster.wait_until_meshed(voters)
        self._formation("voter", "list")
        return voters, worker

    def _create_by_gossip(self, name: str, worker: LocalNode) -> None:
        """Create a VM through the founder, and show how the worker that runs it learnt of it."""
        for _ in range(GOSSIP_ATTEMPT_COUNT):
            self._formation("vm", "create", "hello", name, "--require", f"node={worker.name}")
            trace_id = worker.client.fetch(GET_VM, name)["trace_id"]
            self._formation("op", "show", trace_id, host=worker)
            if worker.client.fetch(GET_OP, trace_id)["gossip_topic"]:
                return
            _print(f"\n{worker.name} fetched this request by sync before the gossip arrived. Trying again.")
            self._formation("vm", "delete", name, "--force", "--yes")
        raise HostError(f"{worker.name} received no VM request by gossip", hint="the machine may be overloaded")

    @contextmanager
    def _step(self, text: str) -> Iterator[None]:
        started = time.monotonic()
        try:
            yield
        except FormationError as exc:
            exc.message = f"demo step failed: {text}: {exc.message}"
            _print_logs(self._network)
            raise
        self._steps.append((text, time.monotonic() - started))
        _print(f"✔ {text} ({self._steps[-1][1]:.1f} s)")

    def _formation(self, *arguments: str, host: LocalNode | None = None) -> None:
        env = dict(self._network.env)
        shown = " ".join(arguments)
        if host is not None:
            env["FORMATION_HOST"] = str(host.socket)
            shown += f"    # on {host.name}"
        _print(f"\n$ formation {shown}")
        status = subprocess.run([sys.executable, "-m", "formation", *arguments], env=env, check=False).returncode
        if status:
            raise HostError(f"formation {arguments[0]} exited with status {status}", hint="see its message above")

    def _show_page(self, name: str) -> None:
        vm = self._network.nodes[0].client.fetch(GET_VM, name)
        if not vm["status"]["ports"]:
            raise HostError(f"{name} publishes no port", hint="examples/hello/Formfile should EXPOSE one")
        port = vm["status"]["ports"][0][2]
        url = f"http://{vm['status']['address']}:{port}/"
        _print(f"\n$ curl {url}")
        page = _fetch(url)
        lines = [line for line in page.splitlines() if line.strip()]
        for line in lines[:8]:
            _print(f"  {line[:100]}")
        if len(lines) > 8:
            _print(f"  … {len(lines) - 8} more lines, {len(page)} bytes in all")

    def _await_caught_up(self, victim: LocalNode) -> None:
        goal = self._network.nodes[0].client.fetch(GET_STATUS)["state"]["final_count"]
        deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
        while (has := victim.client.fetch(GET_STATUS)["state"]["final_count"]) < goal:
            if time.monotonic() > deadline:
                raise HostError(f"{victim.name} has {has} of {goal} final operations after {CATCH_UP_TIMEOUT_S:.0f} s")
            time.sleep(0.1)
        _print(f"\n{victim.name} has caught up: {has} final operations, {self._network.nodes[0].name} has {goal}")


def _check_host() -> None:
    missing = [program for program in _PROGRAMS if find_program(program) is None]
    if find_program("musl-gcc") is None and find_program("cc") is None:
        missing.append("musl-gcc")
    if missing:
        raise HostError(
            f"the demo builds and boots a real guest, and needs these programs: {', '.join(missing)}",
            hint=f"as root: {install_hint(*missing)}; formation doctor checks everything else",
        )


def _fetch(url: str) -> str:
    deadline = time.monotonic() + PAGE_TIMEOUT_S
    while True:
        try:
            with urlopen(url, timeout=5) as response:  # noqa: S310 - http, to its own guest
                return str(response.read(_PAGE_SIZE_MAX_BYTES).decode("utf-8", "replace"))
        except (URLError, OSError) as exc:
            if time.monotonic() > deadline:
                raise HostError(f"{url} does not respond: {exc}", hint="formation vm logs NAME") from exc
            time.sleep(0.2)


def _print(text: str) -> None:
    print(text, flush=True)


def _print_logs(network: LocalCluster) -> None:
    for node in network.nodes:
        state = "running" if node.is_running else "not running"
        print(f"--- end of {node.name}'s log ({state})\n{node.log_tail()}", file=sys.stderr)


def _print_next_steps(network: LocalCluster) -> None:
    lines = (
        "\nThe demo cluster is still running. Try:",
        f"  export FORMATION_CONFIG={network.folder / 'config.toml'}",
        "  formation ps                     # list the VMs",
        "  formation top                    # live view; q quits",
        "  formation vm console web         # the guest's console; Ctrl-] detaches",
        "  formation events -f              # follow events",
        f"  formation demo --stop {network.folder}   # stop the demo",
    )
    _print("\n".join(lines))


def _stop_kept(folder: Path) -> None:
    folder = folder.resolve()
    if not (folder / "network.toml").is_file() or not (folder / "n1" / "node.key").is_file():
        raise UsageError(f"{folder} is not a demo directory", hint="use the directory that formation demo --keep printed")
    ended = end_processes_of(folder)
    shutil.rmtree(folder, ignore_errors=True)
    _print(f"stopped {ended} processes and removed {folder}")


def _bundled_path(name: str) -> Path:
    """Locate a bundled file: inside the package when installed, or beside it in a checkout."""
    package = Path(__file__).resolve().parents[2]
    # In that order, because libp2p installs a directory named `examples` beside the package.
    for base in (package / "share", package.parent):
        if (base / name).exists():
            return base / name
    raise NotFoundError(f"{name} is missing from this installation", hint="reinstall Formation")
