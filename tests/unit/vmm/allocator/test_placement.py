"""Placement of many VMs that are requested at once. All nodes share one process and clock."""

from __future__ import annotations

import socket
from collections import Counter
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from formation.core.spec import PortMap, Resources, VmRecord
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from tests.unit.vmm.fakes import FakeClock, FakeView, Rig, make_rig, record, run_vmm

NODES = ("n1", "n2", "n3", "n4")


def vm_id(number: int) -> str:
    return "vm-" + "".join("abcdefghijklmnop"[(number >> shift) & 15] for shift in range(60, -4, -4))


async def settle(rigs: dict[str, Rig], view: FakeView, seconds: float = 120.0) -> dict[str, str]:
    """Run all nodes for a while, and return the node of each running VM by VM id."""
    async with trio.open_nursery() as nursery:
        for rig in rigs.values():
            await nursery.start(run_vmm, rig.service)
        await trio.sleep(seconds)
        nursery.cancel_scope.cancel()
    running: dict[str, str] = {}
    for name, rig in rigs.items():
        for each in rig.hypervisor.world.processes:
            assert each not in running, "the VM runs twice"
            running[each] = name
    return running


def cluster(folder: Path, vms: list[VmRecord], capacity: Resources) -> tuple[dict[str, Rig], FakeView]:
    view = FakeView()
    view.vm_records = {vm.vm_id: vm for vm in vms}
    rigs = {}
    for name in NODES:
        hypervisor = FakeHypervisor(clock=FakeClock(), world=FakeHost())
        rigs[name] = make_rig(folder / name, hypervisor, node_id=name, view=view, capacity=capacity)
    return rigs, view


@pytest.mark.deep("faults")
async def test_40_of_64_vms_run_with_capacity_for_40(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """The other 24 report the shortfall, and use capacity when it is freed."""
    capacity = Resources(vcpus=10, memory_mib=100_000, disk_gib=1000)
    rigs, view = cluster(tmp_path, [record(vm_id(n), name=f"w{n}") for n in range(64)], capacity)
    running = await settle(rigs, view)
    assert len(running) == 40
    assert set(Counter(running.values()).values()) == {10}
    waiting = [each for each in view.vm_records if each not in running]
    assert len(waiting) == 24
    for each in waiting:
        assert "1 vCPUs requested, 0 free" in rigs["n1"].service.why.pending_reason(each)
    for each in sorted(running)[:5]:
        view.deleted.add(each)
        del view.vm_records[each]
    again = await settle(rigs, view)
    assert len(again) == 40
    assert set(Counter(again.values()).values()) == {10}


async def test_group_requested_at_once_is_placed_apart(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Another owner's group with the same name is a separate group."""
    capacity = Resources(vcpus=100, memory_mib=100_000, disk_gib=1000)
    vms = [record(vm_id(n), name=f"db{n}", apart="db") for n in range(6)]
    vms += [msgspec.structs.replace(record(vm_id(n), name="x", apart="db"), owner="did:key:other") for n in (10, 11)]
    rigs, view = cluster(tmp_path, vms, capacity)
    running = await settle(rigs, view)
    ours = [running[vm.vm_id] for vm in vms[:6] if vm.vm_id in running]
    assert sorted(ours) == sorted(NODES)
    assert len({running[vm.vm_id] for vm in vms[6:]}) == 2
    waiting = next(vm.vm_id for vm in vms[:6] if vm.vm_id not in running)
    assert rigs["n1"].service.why.pending_reason(waiting) == "every eligible node already has a VM of group db"


async def test_explain_ignores_the_vms_own_usage(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    capacity = Resources(vcpus=1, memory_mib=100_000, disk_gib=1000)
    vm = record(vm_id(1), require={"node": "name-n3"})
    rigs, view = cluster(tmp_path, [vm], capacity)
    assert await settle(rigs, view) == {vm.vm_id: "n3"}
    decision, verdicts = rigs["n1"].service.why.explain(vm.vm_id, vm.owner, vm.spec)
    assert decision.node_id == "n3"
    assert {verdict.node_id: verdict.fits for verdict in verdicts} == {"n1": False, "n2": False, "n3": True, "n4": False}
    assert verdicts[0].why == "label node is name-n1, not name-n3"


async def test_vms_with_the_same_host_port_go_to_different_nodes(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """This holds across owners and for simultaneous requests. A VM that is left over reports the port."""
    capacity = Resources(vcpus=100, memory_mib=100_000, disk_gib=1000)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    vms = [record(vm_id(n), name=f"w{n}", publish=(PortMap(80, "tcp", port),)) for n in range(5)]
    vms[0] = msgspec.structs.replace(vms[0], owner="did:key:other")
    rigs, view = cluster(tmp_path, vms, capacity)
    running = await settle(rigs, view)
    assert sorted(running.values()) == sorted(NODES)
    (waiting,) = {vm.vm_id for vm in vms} - running.keys()
    assert rigs["n1"].service.why.pending_reason(waiting) == f"port {port}/tcp is used by another VM on every eligible node"
