from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from formation.vmm.host.cpus import bind_threads, cpus_for_kvm, read_cpus
from formation.vmm.host.numa import Cpu, CpuShare, choose_cpus, memory_node_of, parse_cpu_list

# Two sockets of two cores of two threads each, numbered as Linux does: siblings are four apart.
CPUS = tuple(Cpu(number=n, siblings=(n % 4, n % 4 + 4), node=n % 4 // 2) for n in range(8))


def test_sibling_threads_are_chosen_together() -> None:
    """Two vCPUs get a whole core on the NUMA node with the fewest free CPUs. One vCPU gets the sibling of CPU 0."""
    assert choose_cpus(CPUS, 2, taken=()) == (1, 5)
    assert choose_cpus(CPUS, 2, taken=(1, 5)) == (2, 6)
    assert choose_cpus(CPUS, 1, taken=()) == (4,)
    assert choose_cpus(CPUS, 3, taken=()) == (1, 5, 4)


def test_large_request_spans_numa_nodes() -> None:
    """Its memory is then bound to no node. A request for all eight CPUs fails."""
    five = choose_cpus(CPUS, 5, taken=())
    assert five == (2, 6, 3, 7, 4)
    assert memory_node_of(CPUS, five) is None
    assert memory_node_of(CPUS, (2, 6)) == 1
    assert memory_node_of(CPUS[:2], (1,)) is None
    assert choose_cpus(CPUS, 8, taken=()) is None
    assert choose_cpus((), 1, taken=()) is None


def test_topology_is_read_from_sysfs(tmp_path: Path) -> None:
    """A CPU without a valid sibling list is a core of its own."""
    assert parse_cpu_list("0-2,5\n") == (0, 1, 2, 5)
    assert parse_cpu_list("\n") == ()
    system = tmp_path / "devices" / "system"
    for number, siblings in ((0, "0,2"), (2, "0,2"), (3, "x")):
        (system / "cpu" / f"cpu{number}" / "topology").mkdir(parents=True)
        (system / "cpu" / f"cpu{number}" / "topology" / "thread_siblings_list").write_text(siblings + "\n")
    for node, cpus in enumerate(("0,2", "3")):
        (system / "node" / f"node{node}").mkdir(parents=True)
        (system / "node" / f"node{node}" / "cpulist").write_text(cpus + "\n")
    assert read_cpus(tmp_path, usable=(3, 0, 2)) == (
        Cpu(number=0, siblings=(0, 2), node=0),
        Cpu(number=2, siblings=(0, 2), node=0),
        Cpu(number=3, siblings=(3,), node=1),
    )
    assert [cpu.number for cpu in read_cpus()] == sorted(os.sched_getaffinity(0))


def test_threads_are_bound_to_their_cpus() -> None:
    code = "import threading,time; t=threading.Thread(target=time.sleep, args=(60,)); t.start(); print(t.native_id, flush=True)"
    usable = os.sched_getaffinity(0)
    last = max(usable)
    others = frozenset(usable - {last} or usable)
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout is not None
            thread = int(child.stdout.readline())
            bind_threads(child.pid, {0: thread, 1: 0}, CpuShare(vcpus=(last, 0), others=others))
            assert os.sched_getaffinity(thread) == {last}
            assert os.sched_getaffinity(child.pid) == others
            bind_threads(child.pid, {}, CpuShare(others=frozenset(usable)))
            assert os.sched_getaffinity(thread) == usable
        finally:
            child.kill()
    with pytest.raises(OSError, match="No such file"):
        bind_threads(child.pid, {}, CpuShare(others=frozenset(usable)))


def test_an_old_kvm_gets_one_kind_of_core(tmp_path: Path) -> None:
    """An RK3588 has four Cortex-A55 and four Cortex-A76."""
    every = set(range(8))
    assert cpus_for_kvm(every, release="6.1.0-37-amd64", root=tmp_path) == every
    for number, (midr, capacity) in enumerate([("0x412fd050", 414)] * 4 + [("0x414fd0b0", 1024)] * 4):
        folder = tmp_path / f"devices/system/cpu/cpu{number}"
        (folder / "regs/identification").mkdir(parents=True)
        (folder / "regs/identification/midr_el1").write_text(f"{midr}\n")
        (folder / "cpu_capacity").write_text(f"{capacity}\n")
    assert cpus_for_kvm(every, release="5.10.160-rockchip", root=tmp_path) == {4, 5, 6, 7}
    assert cpus_for_kvm({0, 1, 2, 3, 4}, release="6.1.75", root=tmp_path) == {0, 1, 2, 3}
    assert cpus_for_kvm(every, release="6.12.9", root=tmp_path) == every
