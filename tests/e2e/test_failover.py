"""A VM whose node is killed, hangs or is cut off starts once on another node, and never runs twice at the same time.

There are two independent checks: sampling this machine's processes, and a counter in a directory that all nodes share with
their VMs. Each instance continues from the last number, so two concurrent instances would write duplicates or alternate.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from formation.cli.demo.local_network import LocalNode, local_network
from formation.core.errors import FormationError
from formation.core.manifest import read_draft
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for

pytestmark = [
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can share directories with VMs"),
]

FORMFILE = """\
NAME counter
FROM busybox
MEMORY 192
DISK 1
COPY count.sh /count.sh
ENTRYPOINT ["sh", "/count.sh"]
"""
# Each line holds the next number and the kernel's boot id.
SCRIPT = """\
read -r secret </run/secrets/token && [ "$secret" = "$TOKEN" ] || exit 1
boot=$(cat /proc/sys/kernel/random/boot_id)
mkdir -p /count
umask 0
trap 'echo "$boot" >>/count/stopped; exit' TERM
while true; do
  last=$(tail -n 1 /count/log 2>/dev/null)
  echo "$((${last%% *} + 1)) $boot" >>/count/log
  sleep 0.05
done
"""

FAILOVER_S = 20
# Covers the lease, detecting its expiry, a claim, and an emulated boot on a busy machine.
MOVE_TIMEOUT_S = 150.0
# A guest runs for seconds, and each sample reads all of /proc.
_SAMPLE_S = 0.1


class Sampler:
    """Repeatedly samples which processes run a VM."""

    def __init__(self, vm_id: str) -> None:
        self.most = 0
        self.pids: list[int] = []
        """In order of first appearance."""
        self.sample_count = 0
        self._vm_id = vm_id
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(_SAMPLE_S):
            pids = hypervisors_of(self._vm_id)
            self.most = max(self.most, len(pids))
            self.pids += sorted(pids - set(self.pids))
            self.sample_count += 1

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()


@contextmanager
def watched(vm_id: str) -> Iterator[Sampler]:
    sampler = Sampler(vm_id)
    try:
        yield sampler
    finally:
        sampler.stop()


@pytest.fixture
def count(tmp_path: Path) -> Path:
    """The directory that every node shares with its VMs."""
    folder = tmp_path / "count"
    folder.mkdir()
    folder.chmod(0o777)
    return folder


@pytest.fixture
def formation(tmp_path: Path, count: Path) -> Iterator[Commands]:
    """A four-node cluster with the counter image."""
    image = tmp_path / "image"
    image.mkdir()
    (image / "Formfile").write_text(FORMFILE)
    (image / "count.sh").write_text(SCRIPT)
    with local_network(read_draft(ROOT / "peers" / "demo.toml"), node_settings=[f'shares = ["count={count}:rw"]']) as network:
        commands = Commands(network)
        commands("image", "build", str(image))
        yield commands


def counted_by(count: Path) -> list[str]:
    """Return the boot ids in counting order, asserting that no two boots overlapped."""
    lines = [line.split() for line in (count / "log").read_text().splitlines()]
    assert [int(number) for number, _ in lines] == list(range(1, len(lines) + 1)), "two wrote the same number"
    boots = [boot for boot, _ in groupby(boot for _, boot in lines)]
    assert len(boots) == len(set(boots)), "they took turns"
    return boots


def has_counted(count: Path, boot_count: int) -> bool:
    """Whether exactly this many boots have counted."""
    return (count / "log").exists() and len(counted_by(count)) == boot_count


def holder(formation: Commands, vm: dict[str, Any]) -> LocalNode:
    return next(node for node in formation.network.nodes if node.name == vm["node"])


def kill(formation: Commands, victim: LocalNode) -> Callable[[], None]:
    formation.network.kill(victim)
    return lambda: formation.network.start(victim)


def hang(formation: Commands, victim: LocalNode) -> Callable[[], None]:
    assert victim.process is not None
    pid = victim.process.pid
    os.kill(pid, signal.SIGSTOP)
    return lambda: os.kill(pid, signal.SIGCONT)


def cut_off(formation: Commands, victim: LocalNode) -> Callable[[], None]:
    """Block all connections between the node and the others. Its process and VMs keep running."""
    others = [node for node in formation.network.nodes if node is not victim]
    for node in others:
        formation("peer", "ban", str(victim.key.node_id), node=node)
        formation("peer", "ban", str(node.key.node_id), node=victim)

    def heal() -> None:
        for node in others:
            formation("peer", "unban", str(victim.key.node_id), node=node)
            formation("peer", "unban", str(node.key.node_id), node=victim)

    return heal


def runs_elsewhere(formation: Commands, asked: LocalNode, lost_name: str, name: str = "web") -> bool:
    try:
        shown = formation.json("vm", "show", name, node=asked)
    except (AssertionError, FormationError):
        return False
    return shown["phase"] == "running" and shown["node"] not in ("", lost_name)


def is_gone(path: Path) -> bool:
    return not path.exists()


@pytest.fixture
def secrets(tmp_path: Path) -> tuple[str, ...]:
    """An instance counts only if it received the secrets that the owner gave to the first node."""
    (tmp_path / "token").write_text("known to few\n")
    return ("--secret", f"token=@{tmp_path / 'token'}", "--secret-env", f"TOKEN=@{tmp_path / 'token'}")


@pytest.mark.deep("vms")
def test_a_vm_outlives_its_node_and_never_runs_twice(formation: Commands, count: Path, secrets: tuple[str, ...]) -> None:
    """The holder is lost in a different way each time, and retains the VM's disks when it returns."""
    network = formation.network
    formation("vm", "create", "counter", "web", "--failover", f"{FAILOVER_S}s", "--share", "count:/count:rw", *secrets)
    formation("vm", "create", "counter", "stays", "--failover", "off", *secrets)
    vm_id = formation.json("vm", "show", "web")["vm_id"]
    harms = (kill, hang, cut_off)
    for number, harm in enumerate(harms, 1):
        vm = formation.json("vm", "show", "web")
        victim = holder(formation, vm)
        others = [node for node in network.nodes if node is not victim]
        # Nodes prefetch the images of VMs that can fail over.
        wait_for(lambda: len(formation.json("image", "list")[0]["nodes"]) >= 2, what="a second node has the image")
        files = victim.folder / "vms" / vm_id
        assert files.exists()
        before = hypervisors_of(vm_id)
        assert len(before) == 1
        wait_for(partial(has_counted, count, number), what="it counts")
        with watched(vm_id) as sampler:
            began_s = time.monotonic()
            heal = harm(formation, victim)
            try:
                has_moved = partial(runs_elsewhere, formation, others[0], victim.name)
                wait_for(has_moved, what=f"web runs elsewhere after {harm.__name__} of {victim.name}", timeout_s=MOVE_TIMEOUT_S)
                took_s = time.monotonic() - began_s
            finally:
                heal()
            network.wait_until_meshed()
            # The returning node learns that it lost the VM, and retains its disks.
            wait_for(partial(is_gone, files), what=f"{victim.name} has removed the VM's directory")
        # Shown by `pytest -rP`.
        print(f"{harm.__name__}: ready again after {took_s:.1f} s, {sampler.sample_count} samples, pids {sampler.pids}")
        assert sampler.most == 1, "it ran twice at a time"
        assert len(sampler.pids) == 2, "the VM did not start exactly once more"
        assert set(sampler.pids[:1]) == before
    wait_for(partial(has_counted, count, len(harms) + 1), what="each instance counted, one after the other")
    assert "started with empty disks" in formation("ps", "--no-trunc").stdout
    assert "started with empty disks: web" in formation("doctor", status=None).stdout
    assert [disks["name"] for disks in formation.json("disk", "list")] == ["web"] * len(harms)
    # After `kill`, only the guard was there to ask the first instance to shut down.
    assert counted_by(count)[0] in (count / "stopped").read_text()
    # A VM with a share cannot be live-migrated, so a drain leaves it with its disk.
    victim = holder(formation, formation.json("vm", "show", "web"))
    before = hypervisors_of(vm_id)
    assert "web stays" in formation("drain", node=victim, status=6).stderr
    assert hypervisors_of(vm_id) == before
    assert "is draining" in formation("vm", "why", "web").stdout
    formation("uncordon", node=victim)
    wait_for(lambda: formation.json("vm", "show", "stays")["phase"] == "running", what="stays runs")
    assert "waits for its node" in formation("vm", "show", "stays").stdout
    formation("vm", "delete", "web", "stays", "--yes")


def test_data_outlives_its_node(formation: Commands, secrets: tuple[str, ...]) -> None:
    """A volume survives a failover, a key rotation, a recovery with the owner's key, and a move while stopped."""
    options = ("--volume", "data=1GiB:/data", "--copy-every", "5s", "--failover", f"{FAILOVER_S}s", "--stop-timeout", "0")
    formation("vm", "create", "counter", "notes", *options, *secrets, "--entrypoint", "sleep", "--", "infinity")
    notes: list[str] = []

    def commit_and_lose_node(note: str) -> tuple[LocalNode, LocalNode]:
        vm = formation.json("vm", "show", "notes")
        formation("vm", "exec", "notes", "--", "sh", "-c", f"echo {note} >>/data/notes; sync")
        notes.append(note)
        formation("backup", "create", "notes")
        victim = holder(formation, vm)
        formation.network.kill(victim)
        for pid in hypervisors_of(vm["vm_id"]):
            os.kill(pid, signal.SIGKILL)
        return victim, next(node for node in formation.network.nodes if node is not victim)

    def check(asked: LocalNode, report: str) -> None:
        output = formation("vm", "exec", "notes", "--", "cat", "/data/notes", "/run/secrets/token", node=asked).stdout
        assert output.splitlines() == [*notes, "known to few"]
        assert report in formation("vm", "show", "notes", node=asked).stdout

    victim, asked = commit_and_lose_node("first")
    has_moved = partial(runs_elsewhere, formation, asked, victim.name, "notes")
    wait_for(has_moved, what="notes runs on its standby", timeout_s=MOVE_TIMEOUT_S)
    check(asked, f"old: failover from {victim.name}")
    formation.network.start(victim)
    formation.network.wait_until_meshed()

    formation("vm", "update", "notes", "--failover", "off")
    formation("account", "rotate")
    victim, asked = commit_and_lose_node("second")
    wait_for(
        lambda: not any(n["live"] for n in formation.json("node", "list", node=asked) if n["name"] == victim.name), what="lost"
    )
    assert "would start from point" in formation("vm", "recover", "notes", node=asked, status=2).stderr
    formation("vm", "recover", "notes", "--yes", node=asked)
    check(asked, "old: its owner recovered it")

    formation("vm", "stop", "notes", node=asked)
    assert "moved while stopped" in formation("vm", "migrate", "notes", node=asked).stderr
    formation("vm", "start", "notes", node=asked)
    check(asked, "running")
