"""`formation demo`: run four real nodes and a real guest on this machine.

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
from typing import NoReturn
from urllib.error import URLError
from urllib.request import urlopen

from formation.cli.demo.local_network import LocalCluster, LocalNode, end_processes_of
from formation.cli.framework.bundled import bundled_path
from formation.core.errors import FormationError, HostError, UsageError
from formation.core.linux.packages import find_program, install_hint
from formation.core.manifest import read_draft

CATCH_UP_TIMEOUT_S = 30.0
PAGE_TIMEOUT_S = 20.0
_PAGE_SIZE_MAX_BYTES = 64 * 1024
_STEP_TEXT_WIDTH = 64
_PROGRAMS = ("qemu-system-x86_64", "mke2fs", "apt-get", "dpkg-deb", "as")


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
    draft = read_draft(bundled_path("peers/demo.toml"))
    # Turn SIGTERM into an exception, so that the `finally` block cleans up.
    signal.signal(signal.SIGTERM, _interrupt)
    network = LocalCluster.found(draft)
    is_kept = False
    try:
        _Demo(network).run()
        is_kept = keep
        if keep:
            _print_next_steps(network)
    finally:
        if not is_kept:
            # A second Ctrl-C must not interrupt the clean-up.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            network.close()


class _Demo:
    def __init__(self, network: LocalCluster) -> None:
        self._network = network
        self._steps: list[tuple[str, float]] = []

    def run(self) -> None:
        """Run all steps, then print their times."""
        network = self._network
        names = ", ".join(node.name for node in network.nodes)
        _print(f"Cluster {network.manifest.name}: {names}; quorum {network.manifest.quorum_size} of {len(network.nodes)}")
        with self._step("four nodes started and connected"):
            for node in network.nodes:
                network.start(node)
            network.wait_until_meshed()
        for warning in network.nodes[0].client.get("/v1/status")["warnings"]:
            if "sandbox" in warning["text"]:
                _print(f"warning: {warning['text']}\n  → {warning['hint']}")
        with self._step("image built"):
            self._formation("image", "build", str(bundled_path("examples/hello")))
        with self._step("first VM from command to ready"):
            self._formation("vm", "create", "hello", "web")
        with self._step("page fetched over the published port"):
            self._show_page("web")
        victim = self._victim("web")
        with self._step(f"{victim.name} killed with SIGKILL, second VM created with 3 of 4"):
            _print(f"\n$ kill -9 {victim.process.pid if victim.process else 0}    # node {victim.name}")
            network.kill(victim)
            self._formation("vm", "create", "hello", "web2")
            self._show_page("web2")
        with self._step(f"{victim.name} restarted and caught up"):
            network.start(victim)
            network.wait_until_meshed()
            self._await_caught_up(victim)
            self._formation("ps", host=victim)
        if self._has_tunnels():
            with self._step("first VM reached by name from the second"):
                self._formation("exec", "web2", "wget", "--spider", "http://web/")
        else:
            _print("\nThe nodes have no mesh, so their VMs cannot reach each other; formation doctor gives the cause.")
        _print("\nTimings:")
        for text, took_s in self._steps:
            _print(f"  {text:<{_STEP_TEXT_WIDTH}} {took_s:6.1f} s")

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

    def _has_tunnels(self) -> bool:
        return all(node.client.get("/v1/net/mesh")["peers"] for node in self._network.nodes)

    def _victim(self, name: str) -> LocalNode:
        """Pick a node to kill: neither the one that the CLI uses nor the one that runs the VM."""
        holder = self._network.nodes[0].client.get(f"/v1/vms/{name}")["placement"]["node_id"]
        return next(node for node in self._network.nodes[1:] if node.key.node_id != holder)

    def _show_page(self, name: str) -> None:
        vm = self._network.nodes[0].client.get(f"/v1/vms/{name}")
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
        goal = self._network.nodes[0].client.get("/v1/status")["state"]["certified_count"]
        deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
        while (has := victim.client.get("/v1/status")["state"]["certified_count"]) < goal:
            if time.monotonic() > deadline:
                raise HostError(f"{victim.name} has {has} of {goal} certified operations after {CATCH_UP_TIMEOUT_S:.0f} s")
            time.sleep(0.1)
        _print(f"\n{victim.name} has caught up: {has} certified operations, {self._network.nodes[0].name} has {goal}")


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


def _interrupt(_signal: int, _frame: object) -> NoReturn:
    raise KeyboardInterrupt
