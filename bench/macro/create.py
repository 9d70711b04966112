"""Time from `formation vm create` to a ready guest, by step, compared with starting QEMU directly.

Each round creates one VM, then runs QEMU with the same arguments, kernel and initrd until the guest reports `ready`.
Formation starts the VM from a template, while QEMU boots it. The first create, which makes that template, is reported
separately. The VM is placed on the node that has its image, so no transfer is included. Each round also times running `true` in
the guest, from request to exit status.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from bench.macro.plain_qemu import copy_guest, running
from bench.macro.state_network import cpu_s, formation_network
from bench.results import LIMIT
from bench.sheet import Sheet, require
from formation.cli.demo.local_network import LocalCluster
from formation.cli.framework.context import Cli
from formation.cli.guest.exec import run_in_guest
from formation.core.model.guest_exec import Kind, Program
from formation.vmm.guest.agent_wire import NONCE_SIZE_BYTES, AgentDecoder, greeting
from formation.vmm.hypervisor.process.layout import AGENT_SOCKET

EXEC_ROUNDS = 10
ROOT = Path(__file__).parents[2]
READY_TIMEOUT_S = 120.0
# Consecutive events of one create, as `formation events` shows them.
STEPS = ("vm.requested", "vm.claimed", "vm.scheduled", "image.ready", "net.leased", "vm.created", "vm.booted", "vm.ready")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    voter_count: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require("qemu-system-x86_64", "mke2fs")
    settings = ('hypervisor = "qemu"',)
    with formation_network(voter_count=plan.voter_count, settings=settings) as voters, tempfile.TemporaryDirectory() as folder:
        network = voters.local
        _formation(network, "image", "build", str(ROOT / "examples" / "hello"))
        sheet.add("command to ready, without a template yet", _time_create(network, "first"), "s")
        _formation(network, "vm", "delete", "first", "--yes")
        for number in sheet.rounds(plan.rounds):
            name = f"bench{number}"
            whole_s = _time_create(network, name)
            vm = network.nodes[0].client.get(f"/v1/vms/{name}")
            sheet.add("command to ready", whole_s, "s")
            sheet.add("command to ready, excluding guest boot", whole_s - vm["status"]["boot_ms"] / 1000, "s")
            for step, took_s in _split(network, vm["trace_id"]).items():
                sheet.add("time per step", took_s, "s", system=f"until {step}")
            sheet.add("exec of `true` in the guest", [_time_exec(network, vm["vm_id"]) for _ in range(EXEC_ROUNDS)], "s")
            command = copy_guest(vm, Path(folder, name))
            _formation(network, "vm", "delete", name, "--yes")
            took_s, used_s = _time_by_hand(command, Path(folder, name))
            sheet.add("command to ready", took_s, "s", system="plain QEMU")
            sheet.add("command to ready", used_s, "s", system=f"{LIMIT}QEMU's CPU time")
            sheet.notes.append("Guests were emulated" if re.search(r"\btcg\b", " ".join(command)) else "Guests ran with KVM")


def _formation(network: LocalCluster, *arguments: str) -> None:
    command = [sys.executable, "-m", "formation", *arguments]
    subprocess.run(command, env=network.env, check=True, capture_output=True, timeout=READY_TIMEOUT_S * 2)


def _time_create(network: LocalCluster, name: str) -> float:
    started_s = time.monotonic()
    _formation(network, "vm", "create", "hello", name, "--require", f"node={network.nodes[0].name}")
    return time.monotonic() - started_s


def _time_exec(network: LocalCluster, vm_id: str) -> float:
    cli = Cli(host=str(network.nodes[0].socket), config=network.folder / "config.toml")
    started = time.monotonic()
    with run_in_guest(cli, vm_id, Program(arguments=("true",))) as session:
        session.send(Kind.END)
        statuses = [frame.data[0] for frame in session.frames() if frame.kind is Kind.EXIT]
    assert statuses == [0]
    return time.monotonic() - started


def _split(network: LocalCluster, trace_id: str) -> dict[str, float]:
    """Return the seconds between consecutive steps, from the timestamps of the blocks that record them."""
    at_ms: dict[str, int] = {}
    for event in network.nodes[0].client.events({"since": "0", "trace": trace_id, "follow": "0"}):
        if event is not None and event.data.get("level") == "certified":
            at_ms.setdefault(event.kind, event.data["at_ms"])
    seen = [step for step in STEPS if step in at_ms]
    return {later: (at_ms[later] - at_ms[earlier]) / 1000 for earlier, later in pairwise(seen)}


def _time_by_hand(command: list[str], folder: Path) -> tuple[float, float]:
    """Boot the guest directly in QEMU; return (elapsed seconds, CPU seconds)."""
    arguments = [_standalone(argument) for argument in command]
    started = time.monotonic()
    with running(arguments, folder) as process:
        _await_ready(folder / AGENT_SOCKET)
        return time.monotonic() - started, cpu_s(process.pid)


def _standalone(argument: str) -> str:
    """Make a QEMU argument independent of the node: use fresh ports (the VM's were released) and replace the tap device."""
    if argument.startswith("tap,"):
        return f"user,{argument.split(',')[1]},restrict=on"
    if "hostfwd=" not in argument:
        return argument
    parts = []
    for part in argument.split(","):
        if part.startswith("hostfwd="):
            left, right = part.split("-", 1)
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                part = f"{left.rpartition(':')[0]}:{probe.getsockname()[1]}-{right}"
        parts.append(part)
    return ",".join(parts)


def _await_ready(path: Path) -> None:
    deadline = time.monotonic() + READY_TIMEOUT_S
    with socket.socket(socket.AF_UNIX) as agent:
        while True:
            try:
                agent.connect(str(path))
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.01)
        nonce = os.urandom(NONCE_SIZE_BYTES)
        decoder = AgentDecoder(nonce)
        agent.settimeout(READY_TIMEOUT_S)
        agent.sendall(greeting(nonce))
        while chunk := agent.recv(4096):
            if any(frame.kind is Kind.WORD and frame.data == b"ready" for frame in decoder.feed(chunk)):
                return
            if not decoder.is_greeted:
                # The agent has only just started and needs the greeting again.
                agent.sendall(greeting(nonce))
        raise RuntimeError("the guest exited before it was ready")
