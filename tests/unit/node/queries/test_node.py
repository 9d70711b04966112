"""Node queries, which combine the replicated state with this node's local knowledge."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.api.node import UNKNOWN_AFTER_S
from formation.core.event import VmClaimed, VmDesired
from formation.core.model.workload.reasons import LAPSED_REASON
from formation.core.spec import PLACEMENT_TTL_MS, Desired
from formation.node.queries.members import show_node
from formation.node.queries.tolerance import tolerance_of
from formation.state.service import Level
from tests.unit.node.nodes import NO_IMAGE, OTHER, Nodes, eventually, requested, running

pytestmark = pytest.mark.slow

Clock = trio.abc.Clock


async def test_the_status_of_a_healthy_cluster_has_no_warnings(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=4) as nodes:
        await nodes.boot()
        await eventually(lambda: all(peer.linked for peer in nodes[0].p2p.peers()))
        await eventually(lambda: len(nodes[0].state.view.nodes()) == 4)
        status = nodes[0].status.summary()
        assert set(status) == {
            "node",
            "network",
            "state",
            "peers",
            "host",
            "vms",
            "sleeping_count",
            "drills",
            "home_addresses",
            "sole_backups",
            "stranded_vms",
            "trial_periods",
            "warnings",
        }
        assert (status["node"]["name"], status["node"]["id"]) == ("n0", nodes[0].key.node_id)
        assert status["node"]["uptime_s"] > 0
        assert status["network"] == {
            "id": nodes.manifest.network_id.hex(),
            "name": "test",
            "voters": 4,
            "quorum_size": 3,
            "fault_count_max": 1,
            "offline_count_max": 1,
            "tolerance": tolerance_of(4, offline=(), banned=()),
            "sight": {"seen_count": 4, "voter_count": 4, "partitioned_s": None},
        }
        assert status["state"]["has_quorum"]
        assert [voter["name"] for voter in status["state"]["voters"]] == ["n0", "n1", "n2", "n3"]
        assert sorted(peer["name"] for peer in status["peers"]) == ["n1", "n2", "n3"]
        assert all(peer["connected"] and peer["linked"] for peer in status["peers"])
        assert status["host"]["hypervisor"] == "fake"
        assert status["vms"] == {"running": 1}
        assert status["warnings"] == []


async def test_status_warns_of_offline_voters_and_a_missing_hypervisor(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=4, started=3, hosts=frozenset()) as nodes:
        await eventually(lambda: sum(peer.linked for peer in nodes[0].p2p.peers()) == 2)
        # A witness is configured to have no hypervisor.
        assert len(nodes[0].status.summary()["warnings"]) == 1
        object.__setattr__(nodes[0].settings, "hypervisor", "auto")
        silent, host = nodes[0].status.summary()["warnings"]
        object.__setattr__(nodes[0].settings, "hypervisor", "none")
        assert silent["text"] == "the machine n3 is offline"
        assert host == {"text": "this node cannot run VMs: none was asked for", "hint": "formation node --hypervisor auto"}
        await nodes.stop(2)
        await eventually(lambda: not nodes[0].state.status().has_quorum)
        lost = nodes[0].status.summary()["warnings"][0]
        assert lost["text"] == "no quorum: 2 of 4 voters are online, 3 are needed; writes are blocked"
        assert lost["hint"] == "restart these voters: n2, n3; if they are lost for good: formation recover"


async def test_a_nodes_name_comes_from_its_advertisement_or_the_manifest(tmp_path: Path, autojump_clock: Clock) -> None:
    """An unknown node is shown by a prefix of its id."""
    async with running(tmp_path, voters=4, started=1) as nodes:
        assert nodes[0].local.node_name(nodes.keys[0].node_id) == "n0"
        assert nodes[0].local.node_name(nodes.keys[3].node_id) == "n3"
        assert nodes[0].local.node_name(OTHER.node_id) == OTHER.node_id[:12]


async def test_a_node_shows_the_resources_reserved_by_its_vms(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        image = await nodes.build()
        for name in ("one", "two"):
            await nodes.phase(await nodes.create(image, name), "running")
        shown = show_node(nodes[0].local, nodes[0].vmm.reservations, nodes[0].state.view.nodes()[0])
        assert (shown["live"], shown["silent_s"], shown["vms"]) == (True, 0.0, 2)
        assert shown["promised"] == {"vcpus": 2, "memory_mib": 512, "disk_gib": 2, "gpus": {}, "pinned_cpus": 0}


async def test_an_unplaced_vm_shows_the_allocators_reason(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, hosts=frozenset()) as nodes:
        await nodes.create(await nodes.build())
        shown = nodes[0].vm_views.show(nodes[0].state.view.vms()[0])
        assert (shown["phase"], shown["node"]) == ("pending", "")
        assert shown["reason"]


async def test_a_vm_is_unknown_while_its_holder_is_unreachable(tmp_path: Path, autojump_clock: Clock) -> None:
    """The phase changes after a grace period, and is restored when the holder returns."""
    async with trio.open_nursery() as nursery:
        nodes = Nodes(tmp_path, voters=4)
        await nodes.start(nursery, 0, 1, 2, 3)
        vm_id, _ = await nodes.boot()
        await nodes.phase(vm_id, "running", 1)
        shown = nodes[1].vm_views.show(nodes[1].state.view.vms()[0])
        assert (shown["node"], shown["reason"]) == ("n0", "")
        await nodes.stop(0)
        began = trio.current_time()
        await nodes.phase(vm_id, "unknown", 1)
        assert trio.current_time() - began == pytest.approx(UNKNOWN_AFTER_S, abs=1)
        shown = nodes[1].vm_views.show(nodes[1].state.view.vms()[0])
        assert shown["reason"].startswith("its node n0 has been unreachable for ")
        node = nodes[1].state.view.node(nodes.keys[0].node_id)
        assert node is not None
        assert not show_node(nodes[1].local, nodes[1].vmm.reservations, node)["live"]
        await nodes.start(nursery, 0)
        await nodes.phase(vm_id, "running", 1)
        nursery.cancel_scope.cancel()


# This simulates four nodes for minutes, and each clock jump waits for real idle time.
@pytest.mark.timeout(600)
@pytest.mark.deep("faults")
async def test_a_vm_whose_lease_expired_is_shown_as_placing(tmp_path: Path, autojump_clock: Clock) -> None:
    """Nodes that observe the holder's report show this even without a quorum. The VM restarts when the quorum returns."""
    async with trio.open_nursery() as nursery:
        nodes = Nodes(tmp_path, voters=4)
        await nodes.start(nursery, 0, 1, 2, 3)
        vm_id, guest = await nodes.boot()
        await nodes.phase(vm_id, "running", 1)
        for index in (2, 3):
            await nodes.stop(index)
        await trio.sleep(PLACEMENT_TTL_MS / 1000 + 10)
        assert guest.has_ended
        for index in (0, 1):
            shown = nodes[index].vm_views.show(nodes[index].state.view.vms()[0])
            assert (shown["phase"], shown["reason"], shown["node"]) == ("placing", LAPSED_REASON, "n0")
        await nodes.start(nursery, 2)
        for index in (0, 1):
            await nodes.phase(vm_id, "running", index)
            shown = nodes[index].vm_views.show(nodes[index].state.view.vms()[0])
            assert shown["reason"] == ""
        assert nodes.worlds[0].processes[vm_id] is not guest
        nursery.cancel_scope.cancel()


async def test_a_stopped_vm_stays_stopped_without_its_holder(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=4) as nodes:
        vm_id, _ = await nodes.boot()
        stop = nodes.sign(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        await nodes.client().post("/v1/intents", stop.signed.raw)
        await nodes.phase(vm_id, "stopped", 1)
        await nodes.stop(0)
        await trio.sleep(UNKNOWN_AFTER_S * 3)
        assert nodes[1].vm_views.show(nodes[1].state.view.vms()[0])["phase"] == "stopped"


async def test_a_start_that_an_offline_holder_missed_makes_the_vm_unknown(tmp_path: Path, autojump_clock: Clock) -> None:
    """The holder's last report is for an older generation."""
    async with running(tmp_path, voters=4) as nodes:
        vm_id, _ = await nodes.boot()
        stop = nodes.sign(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        assert (await nodes.client().post("/v1/intents", stop.signed.raw)).status == 202
        await nodes.phase(vm_id, "stopped", 1)
        await nodes.stop(0)
        start = nodes.sign(VmDesired(desired=Desired.RUNNING, generation=2), vm_id)
        assert (await nodes.client(1).post("/v1/intents", start.signed.raw)).status == 202
        await nodes.phase(vm_id, "unknown", 1)


async def test_a_vm_claimed_by_a_node_without_a_hypervisor_names_that_node(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=4, hosts=frozenset()) as nodes:
        token = await nodes[0].state.append_intent(nodes.sign(requested(NO_IMAGE)))
        await nodes[0].state.wait_certified(token)
        vm_id = nodes[0].state.view.vms()[0].vm_id
        await nodes[3].state.append_event(VmClaimed(why="it fits", ttl_ms=60_000), vm_id, level=Level.FINAL)
        await eventually(lambda: nodes[0].state.view.claim(vm_id) is not None)
        assert nodes[0].vm_views.show(nodes[0].state.view.vms()[0])["node"] == "n3"


async def test_a_paused_guest_shows_before_its_status_is_stored(tmp_path, autojump_clock):
    async with running(tmp_path) as nodes:
        vm_id, guest = await nodes.boot()
        record = nodes[0].state.view.vm(vm_id)
        guest.stall_reason = "its node's disk is full"
        assert nodes[0].vm_views.show(record)["reason"] == "the guest is paused: its node's disk is full"
