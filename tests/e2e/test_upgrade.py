"""Rolling upgrades as docs/guide/upgrade.md describes them, from older versions in this repository's history.

The older version runs on today's libraries. To start from another commit:

    FORMATION_UPGRADE_FROM=COMMIT pytest tests/e2e/test_upgrade.py
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from formation import __version__
from formation.api.node import FINISH_TRIAL_PERIOD
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.client.node import Client
from formation.core.manifest import read_draft
from formation.state.machine.cluster.features import NEWEST_LEVEL
from tests.chaos.users import copies_seen_by
from tests.conftest import NO_HISTORY
from tests.e2e.conftest import ROOT, Commands, hypervisors_of, wait_for
from tests.e2e.python_wrappers import add_missing_wrappers
from tests.e2e.test_join import Machine
from tests.runner.tiers import sweep

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

# Having to advance this commit means that upgrades are broken, which the changelog must state.
OLDEST = os.environ.get("FORMATION_UPGRADE_FROM", "0ea8f6d524a771f121f59e8290a8b644a9f7f4d9")
OLD_VERSION = "0.0.1"
RELEASES_WITH_SEPARATE_VMS = {
    "0.2.0": "62a2bfb1994a62ac75cd6a1c78978dcddbe54ce6",
    "0.3.0": "dc91bea9f7afbedd7aee06a5199bfa97c530e447",
}
RELEASES_WITH_APPS = {**RELEASES_WITH_SEPARATE_VMS, "0.4.0": "7757762d82a83871f1bf6d7868ebf2692e738941"}
RELEASES = {"0.1.0": "49c90edb34e13e76d6af75eb3369e399895235bc", **RELEASES_WITH_APPS}
NEWEST = list(RELEASES)[-1]
# The database's node is upgraded after one holder of its copies, and before the others.
COMPOSE = """\
name: shop
x-formation: {memory: 192MiB, volume_size: 1GiB}
services:
  db:
    image: hello
    volumes: [data:/www/data]
    x-formation: {require: {node: n2}, copies: 3, copy_every: 5s}
  web:
    image: hello
    x-formation: {only_on: [n1]}
volumes: {data: {}}
"""
PATIENCE_S = 180
BOOT_ID_FILE = "/proc/sys/kernel/random/boot_id"


@pytest.fixture
def new() -> Iterator[Commands]:
    """A cluster of four voters, none of which is running yet."""
    with closing(LocalCluster.found(read_draft(ROOT / "peers" / "demo.toml"))) as network:
        yield Commands(network)


@pytest.fixture
def old(new: Commands, tmp_path: Path) -> Commands:
    """The same cluster, but commands and the nodes that they start use the older version."""
    commands = checked_out(OLDEST, new.network, tmp_path)
    # A distinct version shows which code each node runs.
    with (tmp_path / "formation" / "__init__.py").open("a") as file:
        file.write(f'__version__ = "{OLD_VERSION}"\n')
    return commands


def checked_out(commit: str, network: LocalCluster, directory: Path) -> Commands:
    """Unpack a commit's package, and return commands that use it."""
    return Commands(replace(network, env=network.env | unpack(commit, directory)))


def unpack(commit: str, directory: Path, *more: str) -> dict[str, str]:
    """Unpack a commit's package and any further directories, and return the environment variables that select it."""
    if not (ROOT / ".git").exists() or (ROOT / ".git" / "shallow").exists():
        pytest.skip(NO_HISTORY)
    archive = subprocess.check_output(("git", "archive", commit, "formation", *more), cwd=ROOT)
    subprocess.run(("tar", "-x", "-C", directory), input=archive, check=True)
    if sys.version_info >= (3, 14):
        # The releases need an older Python only for coincurve, which their libp2p imports and never calls.
        (directory / "coincurve.py").write_text("PublicKey = PrivateKey = None\n")
    add_missing_wrappers(directory / "formation")
    if (watches := directory / "formation/pack/guest/host/watches.c").exists():
        # 0.4.0 lacks this line, without which Debian 13 does not compile its guest agent.
        watches.write_text(watches.read_text().replace("#include <limits.h>", "#include <libgen.h>\n#include <limits.h>"))
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


@pytest.mark.deep("clusters")
@pytest.mark.parametrize("version", RELEASES_WITH_APPS)
def test_a_machine_joins_an_older_cluster_but_not_a_newer_one(tmp_path: Path, version: str) -> None:
    older = patch.dict(os.environ, unpack(RELEASES_WITH_APPS[version], tmp_path))
    with TemporaryDirectory() as directory, ExitStack() as stack:
        first, second, third = (Machine(Path(directory), name) for name in "abc")
        stack.callback(first.stop)
        stack.callback(second.stop)
        with older:
            first("init")
            first.start()
        second("join", first.invite())
        second.start()
        wait_for(lambda: first.sees("b"), what="the newer node has joined", timeout_s=PATIENCE_S)
        first.stop()
        first.start()
        end_trial_period(Client(str(first.folder / "s")))
        wait_for(
            lambda: second.json("node", "list")[0]["feature_level"] == NEWEST_LEVEL,
            what="the level is recorded",
            timeout_s=PATIENCE_S,
        )
        token = first.invite()
        with older:
            third.refuses(token, saying="upgrade Formation on this machine")
        third("join", token)


@pytest.mark.skipif(os.geteuid() != 0, reason="the mesh may need root")
@pytest.mark.parametrize("version", sweep(RELEASES_WITH_APPS, "releases", full=[NEWEST]))
def test_an_app_and_its_copies_continue_through_an_upgrade(new: Commands, tmp_path: Path, version: str) -> None:
    """No guest restarts, every mix of versions makes copies, and the points of both versions can be restored."""
    network, nodes, old = new.network, new.network.nodes, checked_out(RELEASES[version], new.network, tmp_path)
    for node in nodes:
        old.network.start(node)
    network.wait_until_meshed(timeout_s=PATIENCE_S)
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    up = ("up", "-f", str(tmp_path / "compose.yaml"))
    old("image", "build", str(ROOT / "examples" / "hello"))
    old(*up)
    old("vm", "exec", "shop-db", "--", "sh", "-c", "echo old >/www/data/rows; sync")
    old("backup", "create", "shop-db", "--name", "old")

    def guests() -> dict[str, set[int]]:
        return {vm["spec"]["name"]: hypervisors_of(vm["vm_id"]) for vm in nodes[0].client.rows("/v1/vms", "vms")}

    def served_rows() -> list[str]:
        return new("vm", "exec", "shop-web", "--", "wget", "-qO-", "http://db/data/rows", status=None).stdout.split()

    def write_and_await_copy(row: str) -> None:
        wait_for(lambda: served_rows() == rows, what="web reads every row from db", timeout_s=PATIENCE_S)
        began_ms = time.time() * 1000
        new("vm", "exec", "shop-db", "--", "sh", "-c", f"echo {row} >>/www/data/rows; sync")
        rows.append(row)
        wait_for(
            lambda: any(point["taken_ms"] > began_ms for _, point, _ in copies_seen_by(nodes[0])),
            what=f"another node holds a point from after the upgrade of {row}",
            timeout_s=PATIENCE_S,
        )

    before, rows = guests(), ["old"]
    assert [len(pids) for pids in before.values()] == [1, 1]
    for index, node in enumerate(nodes):
        assert versions(nodes) == [__version__] * index + [version] * (len(nodes) - index)
        assert feature_level(node) != NEWEST_LEVEL
        network.stop([node])
        network.start(node)
        network.wait_until_meshed(timeout_s=PATIENCE_S)
        write_and_await_copy(node.name)
    assert versions(nodes) == [__version__] * len(nodes)
    assert feature_level(nodes[0]) != NEWEST_LEVEL
    end_trial_period(*(node.client for node in nodes))
    wait_for(lambda: set(map(feature_level, nodes)) == {NEWEST_LEVEL}, what="the level is recorded", timeout_s=PATIENCE_S)

    for commands in (new, old):
        commands(*up)
    assert len(new.json("app", "history", "shop")) == 1
    assert guests() == before
    new("backup", "create", "shop-db", "--name", "new")
    for point, expected in (("old", ["old"]), ("new", rows)):
        new("backup", "restore", "shop-db", point, "--as", point)
        assert new("vm", "exec", point, "--", "cat", "/www/data/rows").stdout.split() == expected


@pytest.mark.deep("clusters")
def test_a_cluster_upgrades_one_node_at_a_time(old: Commands, new: Commands, tmp_path: Path) -> None:
    """Every mix of versions accepts writes with one node down, a guest keeps running, and a node can be downgraded."""
    network, nodes = new.network, new.network.nodes
    for node in nodes:
        old.network.start(node)
    network.wait_until_meshed(timeout_s=PATIENCE_S)
    assert versions(nodes) == [OLD_VERSION] * 4
    old("image", "build", str(ROOT / "examples" / "hello"))
    vm_id = old.json("create", "hello", "web", "--failover", "1h")["vm_id"]
    (hypervisor,) = hypervisors_of(vm_id)
    # The stores then hold both a checkpoint and later journal entries.
    make_checkpoint(old)
    old("state", "export", str(tmp_path / "export"))
    old("vm", "exec", "web", "--", "sh", "-c", "echo kept > /www/index.html")
    boot_id = old("vm", "exec", "web", "--", "cat", BOOT_ID_FILE).stdout
    old("vm", "snapshot", "create", "web", "before")

    def upgrade(index: int) -> None:
        network.stop([nodes[index]])
        # All three remaining voters must acknowledge and order this write.
        new("vm", "rename", vm_id, f"web{index}", node=nodes[index - 1])
        network.start(nodes[index])
        wait_for_name(network, vm_id, f"web{index}")
        assert versions(nodes) == [__version__] * (index + 1) + [OLD_VERSION] * (3 - index)

    for index in range(3):
        upgrade(index)

    # The older version cannot read the files that the new one writes for a VM, so a node without VMs is downgraded.
    holder = new.json("vm", "show", vm_id)["node"]
    downgraded, upgraded = [node for node in nodes[:3] if node.name != holder][:2]
    network.stop([downgraded])
    old.network.start(downgraded)
    wait_for_name(network, vm_id, "web2")
    assert versions([downgraded]) == [OLD_VERSION]
    # Both versions must have computed the same state.
    make_checkpoint(new)
    new("state", "verify", str(tmp_path / "export"), "--manifest", str(network.folder / "network.toml"))
    assert [node.client.get("/v1/state")["banned"] for node in nodes] == [[]] * 4

    assert not new.json("vm", "show", vm_id, node=upgraded)["mesh_ipv4"]

    network.stop([downgraded])
    network.start(downgraded)
    wait_for_name(network, vm_id, "web2")
    upgrade(3)
    end_trial_period(*(node.client for node in nodes))
    address = wait_for_ipv4(new, vm_id)
    assert hypervisors_of(vm_id) == {hypervisor}
    assert old("vm", "exec", vm_id, "--", "cat", "/www/index.html", node=upgraded).stdout == "kept\n"
    # The older version's memory snapshot fits today's virtual hardware.
    new("vm", "restore", vm_id, "before", "--yes", node=upgraded)
    assert hypervisors_of(vm_id) != {hypervisor}
    assert new("vm", "exec", vm_id, "--", "cat", BOOT_ID_FILE, node=upgraded).stdout == boot_id
    assert wait_for_ipv4(new, vm_id) == address
    new("vm", "delete", vm_id, "--yes")


def wait_for_ipv4(formation: Commands, vm_id: str) -> str:
    """Wait until a guest that booted without IPv4 has the address that the cluster shows, and return it."""

    def shown() -> str:
        return str(formation.json("vm", "show", vm_id)["mesh_ipv4"])

    def has_it() -> bool:
        return f"inet {shown()}/32" in formation("vm", "exec", vm_id, "--", "ip", "-4", "addr", "show", "eth1").stdout

    wait_for(has_it, what="the guest has its IPv4 address", timeout_s=PATIENCE_S)
    return shown()


def end_trial_period(*clients: Client) -> None:
    for client in clients:
        assert not client.post(FINISH_TRIAL_PERIOD, body={})["failed"]


def feature_level(node: LocalNode) -> str:
    return str(node.client.rows("/v1/nodes", "nodes")[0].get("feature_level"))


def versions(nodes: list[LocalNode]) -> list[str]:
    return [node.client.get("/v1/status")["node"]["version"] for node in nodes]


def make_checkpoint(formation: Commands) -> None:
    """Create a checkpoint, and wait until all nodes have its root. Retries, because a recent checkpoint blocks a new one."""

    def is_agreed() -> bool:
        return len({(node.client.get("/v1/state")["checkpoint"] or {}).get("root") for node in formation.network.nodes}) == 1

    wait_for(lambda: formation("state", "checkpoint", status=None).returncode == 0, what="a checkpoint", timeout_s=PATIENCE_S)
    wait_for(is_agreed, what="one checkpoint everywhere", timeout_s=PATIENCE_S)


def wait_for_name(network: LocalCluster, vm_id: str, name: str) -> None:
    network.wait_until_meshed(timeout_s=PATIENCE_S)

    def is_known() -> bool:
        shown = [node.client.get(f"/v1/vms/{vm_id}") for node in network.nodes]
        return all((vm["spec"]["name"], vm["phase"]) == (name, "running") for vm in shown)

    wait_for(is_known, what=f"all nodes know that {name} runs", timeout_s=PATIENCE_S)
