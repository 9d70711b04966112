"""The VM lifecycle on four real nodes."""

from __future__ import annotations

import os
import signal
from functools import partial
from urllib.request import urlopen

import pytest

from formation.cli.demo.local_network import LocalNode
from tests.e2e.conftest import CREATE_TIMEOUT_S, Commands, hypervisors_of, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def page(vm: dict[str, object]) -> str:
    status = vm["status"]
    assert isinstance(status, dict)
    with urlopen(f"http://{status['address']}:{status['ports'][0][2]}/", timeout=10) as answer:
        return str(answer.read().decode())


def is_running(formation: Commands, node: LocalNode) -> bool:
    return bool(formation.json("vm", "show", "web", node=node)["phase"] == "running")


def has_no_vm(formation: Commands, node: LocalNode) -> bool:
    return bool(formation.json("vm", "list", node=node) == [])


@pytest.mark.quick
def test_a_vm_from_create_to_delete(formation: Commands) -> None:
    """Covers create, show, a node restart, stop, start, restart, a hypervisor crash and delete."""
    created = formation("vm", "create", "hello", "web")
    assert "web" in created.stdout
    vm = formation.json("vm", "show", "web")
    assert vm["phase"] == "running"
    assert "<" in page(vm)
    holder = next(node for node in formation.network.nodes if node.key.node_id == vm["placement"]["node_id"])
    for node in formation.network.nodes:
        wait_for(partial(is_running, formation, node), what=f"{node.name} sees web running")
    assert formation("vm", "logs", "web", node=holder).stdout

    # The guest survives its node's death, and the restarted node adopts it.
    formation.network.kill(holder)
    assert "<" in page(vm)
    formation.network.start(holder)
    formation.network.wait_until_meshed()
    again = formation.json("vm", "show", "web")
    assert again["phase"] == "running"
    assert again["status"]["boot_ms"] == vm["status"]["boot_ms"]
    assert again["status"]["ports"] == vm["status"]["ports"]

    formation("vm", "stop", "web")
    assert formation.json("vm", "show", "web")["phase"] == "stopped"
    formation("vm", "start", "web")
    assert "<" in page(formation.json("vm", "show", "web"))

    formation("vm", "restart", "web")
    assert "<" in page(formation.json("vm", "show", "web"))

    # When its hypervisor dies, the VM restarts and an event gives the reason.
    vm_id = vm["vm_id"]
    (pid,) = hypervisors_of(vm_id)
    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: hypervisors_of(vm_id) not in ({pid}, set()), what="web has another process")
    assert "was killed by signal 9 (SIGKILL); restarting in" in formation("events", "--vm", "web", "-o", "json").stdout
    wait_for(partial(is_running, formation, holder), what="web runs again")
    assert "<" in page(formation.json("vm", "show", "web"))

    formation("vm", "delete", "web", "--yes")
    assert hypervisors_of(vm_id) == set()
    assert formation("vm", "show", "web", status=5).stderr.startswith("Error:")
    for node in formation.network.nodes:
        wait_for(partial(has_no_vm, formation, node), what=f"{node.name} forgets web")
    assert not list((holder.folder / "vms").glob("vm-*")), "the VM's directory is still there"


def test_a_duplicate_name_conflicts_and_an_oversized_vm_stays_pending(formation: Commands) -> None:
    formation("vm", "create", "hello", "web", "--detach", status=8)
    assert "already exists" in formation("vm", "create", "hello", "web", status=6).stderr
    formation("vm", "create", "hello", "huge", "--memory", "200GiB", "--detach", status=8)
    wait_for(lambda: "memory" in formation.json("vm", "show", "huge")["reason"], what="a reason for huge")
    assert formation.json("vm", "show", "huge")["phase"] == "pending"
    formation("vm", "delete", "huge", "--yes")


@pytest.mark.deep("vms")
def test_a_create_without_quorum_fails_and_takes_effect_later(formation: Commands) -> None:
    """With two of four voters down, a create exits with status 7 and takes effect when the quorum returns."""
    n1, _, n3, n4 = formation.network.nodes
    formation.network.kill(n3)
    formation.network.kill(n4)
    result = formation("vm", "create", "hello", "late", status=7)
    assert "voters" in result.stderr
    assert formation("status").stdout
    formation.network.start(n3)
    formation.network.wait_until_meshed([n1, n3])
    wait_for(lambda: any(vm["spec"]["name"] == "late" for vm in formation.json("vm", "list")), what="late takes effect")


def test_a_vm_returns_with_its_data_after_a_power_cut_of_all_nodes(formation: Commands) -> None:
    network, vm = formation.network, formation.json("vm", "create", "hello", "db", "--volume", "data=1GiB:/data")
    formation("vm", "exec", "db", "--", "sh", "-c", "echo volume >/data/row; echo root >/root/row; sync")
    (pid,) = hypervisors_of(vm["vm_id"])
    for node in network.nodes:
        network.kill(node)
    os.kill(pid, signal.SIGKILL)
    for node in network.nodes:
        network.start(node)
    network.wait_until_meshed()
    read = partial(formation, "vm", "exec", "db", "--", "cat", "/data/row", "/root/row", status=None)
    wait_for(lambda: read().stdout == "volume\nroot\n", what="db runs with its rows", timeout_s=CREATE_TIMEOUT_S)


@pytest.mark.deep("vms")
def test_a_vm_is_restored_from_a_snapshot(formation: Commands) -> None:
    """Disk and memory are restored, even if the node was killed in between."""
    formation("vm", "create", "hello", "old")

    def write(text: str) -> None:
        formation("vm", "exec", "old", "--", "sh", "-c", f"echo {text} >/dev/shm/word; echo {text} >/root/word; sync")

    def read() -> str:
        return formation("vm", "exec", "old", "--", "cat", "/dev/shm/word", "/root/word").stdout

    write("then")
    formation("vm", "snapshot", "create", "old", "a")
    write("now")
    assert read() == "now\nnow\n"
    holder_id = formation.json("vm", "show", "old")["placement"]["node_id"]
    holder = next(node for node in formation.network.nodes if node.key.node_id == holder_id)
    formation.network.kill(holder)
    formation.network.start(holder)
    formation.network.wait_until_meshed()
    formation("vm", "restore", "old", "a", "--yes")
    assert read() == "then\nthen\n"

    formation("vm", "stop", "old")
    formation("vm", "snapshot", "create", "old", "b")
    formation("vm", "start", "old")
    write("later")
    formation("vm", "restore", "old", "b", "--yes")
    assert formation("vm", "exec", "old", "--", "cat", "/root/word").stdout == "then\n"
    assert {one["name"]: one["has_memory"] for one in formation.json("vm", "snapshot", "list", "old")} == {
        "a": True,
        "b": False,
    }
    formation("vm", "clone", "old", "copy")
    assert formation("vm", "exec", "copy", "--", "cat", "/root/word", "/etc/hostname").stdout == "then\ncopy\n"
    formation("vm", "delete", "copy", "--yes")
    formation("vm", "snapshot", "remove", "old", "a")
    formation("vm", "delete", "old", "--yes")
