"""Whole nodes in virtual time vote for the IPv4 range, configure their guests, and report what is wrong."""

from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import IPv4Network

import pytest
import trio

from formation import __version__
from formation.core.event import VmDesired
from formation.core.linux.private_ranges import DEFAULT_MESH_RANGE
from formation.core.spec import Desired
from formation.net.config.egress import EgressTarget
from formation.node.advertise import UNKNOWN_MEMBER_WAIT_S, propose_ipv4_range
from formation.node.queries.ipv4 import hidden_networks
from formation.pack.guest import BUSYBOX_PROGRAM
from formation.state.change_feed import Level
from formation.vmm.lifecycle import supervisor
from tests.sim.machines import Cluster
from tests.unit.node.nodes import NO_IMAGE, advertised, eventually, requested

pytestmark = pytest.mark.slow

SMALL = "10.1.0.0/24"


class MeshCluster(Cluster):
    def advertisement(self, index, node):
        return advertised(node, version=self.versions[index], mesh=node.network.mesh.end)

    def vote(self, wanted, *indices):
        """Start the voting task of these nodes, as if they had this setting."""
        for index in indices:
            local = self[index].local
            object.__setattr__(local.settings, "mesh_ipv4_range", IPv4Network(wanted))
            self._nursery.start_soon(propose_ipv4_range, local)

    def finding(self, index=0):
        return self[index].diagnostics.check()["mesh IPv4"]

    def shown(self, vm_id):
        return {node.vm_views.show(node.state.view.vm(vm_id))["mesh_ipv4"] for node in self.running.values()}


@asynccontextmanager
async def cluster(folder, *, voters=4, started=4, old=()):
    async with trio.open_nursery() as nursery:
        nodes = MeshCluster(folder, nursery, voters=voters, observers=0)
        nodes._on_mesh = True
        nodes.versions |= dict.fromkeys(old, "0.1.0")
        await nodes.start(nursery, *range(started))
        await eventually(lambda: len(nodes[0].state.view.nodes(Level.FINAL)) == started)
        yield nodes
        nursery.cancel_scope.cancel()


async def test_running_guest_gets_its_address_after_the_last_upgrade(tmp_path, autojump_clock):
    async with cluster(tmp_path, old=(3,)) as nodes:
        nodes.vote(DEFAULT_MESH_RANGE, 0, 1, 2)
        good, bad = await nodes.run_vm("good"), await nodes.run_vm("bad")
        del nodes.worlds[nodes.holder(bad)].processes[bad].guest.programs[BUSYBOX_PROGRAM]
        await trio.sleep(10)
        assert nodes.shown(good) == {""}
        assert "older: n3" in nodes.finding().text

        await nodes[3].state.append_event(
            advertised(nodes[3], version=__version__, mesh=nodes[3].network.mesh.end), nodes.keys[3].node_id
        )
        await eventually(lambda: "" not in nodes.shown(good))
        assert len(nodes.shown(good)) == 1
        await trio.sleep(10)
        assert nodes.shown(bad) == {""}
        assert nodes.finding().fix == "formation vm restart bad"


async def test_vm_that_was_stopped_has_its_address_before_it_is_ready(tmp_path, autojump_clock, monkeypatch):
    """The check that follows readiness is disabled, so the report can only come from the boot."""

    async def never_check(*_, **__):
        await trio.sleep_forever()

    monkeypatch.setattr(supervisor, "watch_ipv4", never_check)
    async with cluster(tmp_path, voters=1, started=1) as nodes:
        vm_id = await nodes.run_vm()
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        await eventually(lambda: nodes.record(vm_id).status.phase == "stopped")
        nodes.vote(SMALL, 0)
        await eventually(lambda: nodes[0].state.view.ipv4_address(vm_id) is not None)
        assert nodes.shown(vm_id) == {""}
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=2), vm_id)
        await eventually(lambda: nodes.shown(vm_id) == {"10.1.0.2"})


async def test_vote_waits_for_a_member_of_unknown_version_but_not_forever(tmp_path, autojump_clock):
    async with cluster(tmp_path, started=3) as nodes:
        nodes.vote(DEFAULT_MESH_RANGE, 0, 1, 2)
        await trio.sleep(UNKNOWN_MEMBER_WAIT_S / 2)
        assert not nodes[0].state.view.ipv4_votes()
        await eventually(lambda: nodes[0].state.view.ipv4_range() is not None)
        assert nodes.finding().mark == "ok"


async def test_doctor_reports_settings_that_differ(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        nodes.vote(DEFAULT_MESH_RANGE, 0, 1)
        nodes.vote(SMALL, 3)
        await eventually(lambda: len(nodes[0].state.view.ipv4_votes()) == 3)
        assert "no IPv4 addresses until the voters agree" in nodes.finding().text
        nodes.vote(DEFAULT_MESH_RANGE, 2)
        await eventually(lambda: nodes[0].state.view.ipv4_range() is not None)
        assert nodes.finding().text.endswith(f"the cluster uses {DEFAULT_MESH_RANGE}; n3 has {SMALL}")

        view, settings = nodes[0].state.view, nodes[0].settings
        assert hidden_networks(view, replace(settings, vm_reach=(EgressTarget(IPv4Network("10.1.0.0/16")),))) is None
        object.__setattr__(settings, "vm_reach", (EgressTarget(IPv4Network("10.0.0.0/8")),))
        assert "node.vm_reach allows 10.0.0.0/8" in str((await nodes.client().get("/v1/status")).json()["warnings"])


@pytest.mark.deep("faults")
async def test_vm_runs_when_the_range_is_full(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1, started=1) as nodes:
        nodes.vote(SMALL, 0)
        await eventually(lambda: nodes[0].state.view.ipv4_range() is not None)
        for number in range(253):
            await nodes.submit(requested(NO_IMAGE, f"huge{number}", vcpus=64))
        vm_id = await nodes.run_vm("late")
        assert nodes.shown(vm_id) == {""}
        assert nodes.finding().text == f"{SMALL} is full, so these VMs have no IPv4 address: late"
