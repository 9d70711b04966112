from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.spec import NodeRecord, Resources
from formation.vmm.allocator.scoring import (
    NOTHING,
    SHARED_CPU_COUNT_MIN,
    Constraints,
    add,
    fits,
    free_of,
    labels_of,
    place,
    verdicts,
)

pytestmark = pytest.mark.slow


def resources(low: int, high: int) -> st.SearchStrategy[Resources]:
    number = st.integers(low, high)
    return st.builds(Resources, vcpus=number, memory_mib=number, disk_gib=number, gpus=gpus(low, high))


def gpus(low: int, high: int) -> st.SearchStrategy[dict[str, int]]:
    return st.dictionaries(st.sampled_from(["A100", "RTX5090"]), st.integers(low, high // 6), max_size=2)


def host(resources: Resources, cpus: int) -> Resources:
    """Return the capacity of a node with this many CPUs."""
    return msgspec.structs.replace(resources, pinned_cpus=cpus)


def vm_needs(resources: Resources, is_pinned: bool) -> Resources:
    """Return a VM's resource needs, with or without pinning."""
    return msgspec.structs.replace(resources, pinned_cpus=resources.vcpus if is_pinned else 0)


def make_node(node_id: str, capacity: Resources, hypervisor: str, region: str = "eu") -> NodeRecord:
    return NodeRecord(
        node_id=node_id,
        name=node_id,
        addresses=(),
        public_address="",
        capacity=capacity,
        hypervisor=hypervisor,
        version="",
        labels={"region": region} if region else {},
    )


node_lists = st.lists(
    st.builds(
        make_node,
        st.uuids().map(str),
        st.builds(host, resources(0, 40), st.integers(0, 20)),
        st.sampled_from(["", "qemu/tcg"]),
        st.sampled_from(["eu", "us", ""]),
    ),
    max_size=8,
    unique_by=lambda node: node.node_id,
)
needs_lists = st.lists(st.builds(vm_needs, resources(1, 12), st.booleans()), max_size=24)


@given(node_lists, needs_lists)
def test_placement_never_exceeds_capacity_or_uses_a_node_without_hypervisor(
    nodes: list[NodeRecord], needs_list: list[Resources]
) -> None:
    promises: dict[str, Resources] = {}
    by_id = {node.node_id: node for node in nodes}
    for index, needs in enumerate(needs_list):
        decision = place(f"vm-{index}", needs, nodes=nodes, promises=promises)
        assert decision.why
        if decision.node_id is None:
            hosts = [node for node in nodes if node.hypervisor]
            assert not any(fits(needs, free_of(n.capacity, promises.get(n.node_id, NOTHING))) for n in hosts)
            continue
        promises[decision.node_id] = add(promises.get(decision.node_id, NOTHING), needs)
        assert by_id[decision.node_id].hypervisor
        capacity, promised = by_id[decision.node_id].capacity, promises[decision.node_id]
        assert fits(promised, capacity)
        if promised.pinned_cpus:
            # Unpinned VMs keep at least one CPU, and pinning does not raise their overcommit ratio.
            left = capacity.pinned_cpus - promised.pinned_cpus
            assert left >= SHARED_CPU_COUNT_MIN
            offered = max(capacity.vcpus, capacity.pinned_cpus)
            assert (promised.vcpus - promised.pinned_cpus) * capacity.pinned_cpus <= left * offered


@given(node_lists, resources(1, 12), st.randoms(use_true_random=False))
def test_placement_does_not_depend_on_node_order(nodes: list[NodeRecord], needs: Resources, rng: object) -> None:
    shuffled = list(nodes)
    rng.shuffle(shuffled)  # type: ignore[attr-defined] # hypothesis types its Random as object
    assert place("vm-x", needs, nodes=nodes, promises={}) == place("vm-x", needs, nodes=shuffled, promises={})


@given(node_lists, st.integers(1, 30))
def test_removing_a_node_moves_only_its_own_vms(nodes: list[NodeRecord], vm_count: int) -> None:
    needs = Resources(vcpus=1, memory_mib=1, disk_gib=1)
    hosts = [node for node in nodes if node.hypervisor and fits(needs, node.capacity)]
    if not hosts:
        return
    gone, *rest = hosts
    for index in range(vm_count):
        before = place(f"vm-{index}", needs, nodes=hosts, promises={}).node_id
        after = place(f"vm-{index}", needs, nodes=rest, promises={}).node_id
        assert before in (gone.node_id, after)


@given(node_lists, needs_lists, st.sampled_from([{}, {"region": "eu"}, {"region": "eu", "hypervisor": "qemu/tcg"}]))
def test_vms_of_an_apart_group_never_share_a_node(
    nodes: list[NodeRecord], needs_list: list[Resources], require: dict[str, str]
) -> None:
    """Label requirements hold too. Placement fails, with a reason, only if no node fits."""
    promises: dict[str, Resources] = {}
    taken: set[str] = set()
    for index, needs in enumerate(needs_list):
        wants = Constraints(require=require, apart="db", apart_from=frozenset(taken))
        decision = place(f"vm-{index}", needs, nodes=nodes, promises=promises, wants=wants)
        told = {verdict.node_id: verdict.fits for verdict in verdicts(needs, nodes=nodes, promises=promises, wants=wants)}
        assert told.keys() == {node.node_id for node in nodes}
        if decision.node_id is None:
            assert decision.why
            assert not any(told.values())
            continue
        assert told[decision.node_id]
        assert decision.node_id not in taken
        chosen = next(node for node in nodes if node.node_id == decision.node_id)
        assert require.items() <= labels_of(chosen).items()
        taken.add(decision.node_id)
        promises[decision.node_id] = add(promises.get(decision.node_id, NOTHING), needs)


@given(st.integers(1, 6), st.integers(1, 24))
def test_spread_group_is_balanced_within_one_vm(node_count: int, vm_count: int) -> None:
    room = Resources(vcpus=1000, memory_mib=1000, disk_gib=1000)
    nodes = [make_node(f"n{index}", room, "qemu/tcg") for index in range(node_count)]
    counts: dict[str, int] = {}
    for index in range(vm_count):
        needs = Resources(vcpus=1, memory_mib=1, disk_gib=1)
        decision = place(f"vm-{index}", needs, nodes=nodes, promises={}, wants=Constraints(spread_counts=counts))
        assert decision.node_id is not None
        counts[decision.node_id] = counts.get(decision.node_id, 0) + 1
    found = [counts.get(node.node_id, 0) for node in nodes]
    assert max(found) - min(found) <= 1


def test_placement_failure_names_the_unmet_constraint() -> None:
    room = Resources(vcpus=8, memory_mib=8, disk_gib=8)
    needs = Resources(vcpus=1, memory_mib=1, disk_gib=1)
    nodes = [make_node("a", room, "qemu/tcg", "us"), make_node("b", room, "qemu/tcg", ""), make_node("c", room, "", "eu")]

    def why(wants: Constraints) -> str:
        return place("vm-x", needs, nodes=nodes, promises={}, wants=wants).why

    assert why(Constraints(require={"region": "eu"})) == "no live node has region=eu; available: us"
    assert why(Constraints(require={"gpu": "a100"})) == "no live node has gpu=a100; available: none"
    assert why(Constraints(require={"region": "us", "node": "b"})) == "no live node has all of node=b, region=us"
    assert why(Constraints(apart="db", apart_from=frozenset("ab"))) == "every eligible node already has a VM of group db"
    told = verdicts(needs, nodes=nodes, promises={"b": room}, wants=Constraints(require={"hypervisor": "qemu/tcg"}))
    assert [verdict.why for verdict in told] == [
        "8 vCPUs, 8MiB, 8GiB disk free",
        "1 vCPUs requested, 0 free; 1MiB memory requested, 0B free; 1GiB disk requested, 0GiB free",
        "cannot run VMs",
    ]


def test_placement_failure_names_the_gpu_model() -> None:
    capacity = Resources(vcpus=8, memory_mib=8, disk_gib=8, gpus={"A100": 2})
    nodes = [make_node("n1", capacity, "qemu/kvm"), make_node("n2", Resources(vcpus=9, memory_mib=9, disk_gib=9), "qemu/kvm")]
    needs = Resources(vcpus=1, memory_mib=1, disk_gib=1, gpus={"A100": 2})
    assert place("vm-x", needs, nodes=nodes, promises={}).node_id == "n1"
    taken = {"n1": Resources(vcpus=1, memory_mib=1, disk_gib=1, gpus={"A100": 1})}
    assert (
        place("vm-x", needs, nodes=nodes, promises=taken).why
        == "no node has enough capacity; closest is n1: 2 A100 requested, 1 free"
    )
    assert [verdict.why for verdict in verdicts(needs, nodes=nodes, promises=taken)] == [
        "2 A100 requested, 1 free",
        "2 A100 requested, 0 free",
    ]
    other = msgspec.structs.replace(needs, gpus={"H100": 1})
    assert place("vm-x", other, nodes=nodes, promises={}).why == "no eligible node has a GPU H100; available: A100"


def test_pinned_cpus_reduce_vcpus_by_the_overcommit_ratio() -> None:
    """With 4 CPUs offered as 8 vCPUs, 3 can be pinned, and pinning 2 leaves 4 vCPUs."""
    capacity = Resources(vcpus=8, memory_mib=8, disk_gib=8, pinned_cpus=4)
    assert free_of(capacity, NOTHING).pinned_cpus == 3
    left = free_of(capacity, Resources(vcpus=2, memory_mib=0, disk_gib=0, pinned_cpus=2))
    assert (left.vcpus, left.pinned_cpus) == (4, 1)


def test_vm_is_not_placed_where_its_fixed_port_is_taken() -> None:
    room = Resources(vcpus=4, memory_mib=4, disk_gib=4)
    needs = Resources(vcpus=1, memory_mib=1, disk_gib=1)
    nodes = [make_node("a", room, "qemu/kvm"), make_node("b", room, "qemu/kvm")]
    for index in range(8):
        wants = Constraints(taken_ports={"a": "8080/tcp"})
        assert place(f"vm-{index}", needs, nodes=nodes, promises={}, wants=wants).node_id == "b"
    wants = Constraints(taken_ports={"a": "8080/tcp", "b": "53/udp"})
    nowhere = place("vm", needs, nodes=nodes, promises={}, wants=wants)
    assert (nowhere.node_id, nowhere.why) == (None, "port 53/udp and 8080/tcp is used by another VM on every eligible node")
    assert [verdict.why for verdict in verdicts(needs, nodes=nodes, promises={}, wants=wants)] == [
        "has another VM on port 8080/tcp",
        "has another VM on port 53/udp",
    ]
