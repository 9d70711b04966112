"""The evidence that an app's gate is closed, on whole nodes in virtual time."""

import pytest
import trio

from formation.apps.engine.gate import await_closed_gate, await_open_gate
from formation.apps.engine.session import AppSession
from formation.client.keystore import Signer
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, HostError, UnavailableError
from formation.core.event.workflows import WorkflowEnded, WorkflowSaved, WorkflowStarted
from formation.core.model.workload.gate import Gate
from formation.core.model.workload.workflow import Scope, update_name
from formation.vmm.service.gate import DRAIN_PROGRAM
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import play
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow

KEY, UPDATE = KeyPair(bytes(32)), {"name": update_name(APP), "workflow_id": "1"}


def close(cloud):
    unclaimable = {"kind": "update", "request": b"", "scope": Scope(), "nodes": (), "admits_own_nodes": False}
    cloud.submit(WorkflowStarted(**UPDATE, **unclaimable, app=APP, key=KEY.public_key), USER.account_id)
    runner = AppSession(cloud.api, lambda: Signer(USER.account_id, KEY), APP)
    runner.submit(WorkflowSaved(**UPDATE, is_changing=True), USER.account_id)


def end(cloud):
    cloud.submit(WorkflowEnded(**UPDATE), USER.account_id)


def confirm(cloud):
    await_closed_gate(cloud.apps._session(APP), timeout_s=3)


def test_only_a_node_that_has_closed_the_gate_confirms_it():
    async def story(world, user, do):
        async def fail(_vm_id):
            raise HostError("no access to the sockets")

        vm = world.processes("db")[0].vm
        vmm, other = world[vm.index].vmm, 1 - vm.index
        with pytest.raises(ConflictError, match="interrupted"):
            await do(confirm, other)
        vmm.context.hypervisor.apply_gate = fail
        await do(close, other)
        with pytest.raises(UnavailableError, match="no access to the sockets"):
            await do(confirm, other)
        del vmm.context.hypervisor.apply_gate
        await do(confirm, other)
        assert vmm.gate.is_closed(vm.vm_id)
        await do(end)
        await eventually(lambda: not vmm.gate.is_closed(vm.vm_id))
        await do(lambda cloud: await_open_gate(cloud.apps._session(APP)), other)

    play(story, node_count=2)


_NO_RULES = pytest.mark.xfail(reason="it has no router", raises=pytest.RaisesGroup(UnavailableError), strict=True)


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=_NO_RULES)])
def test_a_host_without_an_egress_filter_confirms_the_gate(monkeypatch, vm):
    async def story(world, _user, do):
        monkeypatch.setattr("formation.vmm.service.gate.why_no_egress_filter", lambda: "no seccomp")
        networks, enclosing_id = world[0].vmm.context.apps.networks, world[0].vmm.guests.enclosing_id
        vm_id = enclosing_id(world.processes("db")[0].vm.vm_id)
        await do(close)
        await do(confirm)
        assert networks.is_cut_off(vm_id)
        await do(end)
        await eventually(lambda: not networks.is_cut_off(vm_id))

    play(story, vm=vm)


def test_a_schedule_waits_for_the_gate():
    async def story(world, user, do):
        def runs():
            return next(vm.status.job.runs for vm in world[0].state.view.vms() if vm.spec.job)

        db = user._services["db"]
        user._services["tick"] = {
            "image": db["image"],
            "environment": {"SERVICE": "tick"},
            "x-formation": {"schedule": "* * * * *"},
        }
        assert await user.up()
        await do(close)
        await trio.sleep(65)
        assert not runs()
        await do(end)
        await eventually(runs, 10)

    play(story, is_deployed=False)


def test_a_gate_holds_new_connections_while_the_guest_ends_the_present_ones():
    async def story(world, user, do):
        vm, gates = world.processes("db")[0].vm, []
        run = vm.agent.run

        async def note_gate(arguments, **options):
            gates.extend([vm.gate] if arguments == DRAIN_PROGRAM else [])
            return await run(arguments, **options)

        vm.agent.run = note_gate
        await do(close)
        await do(confirm)
        assert (gates, vm.gate) == ([Gate.DRAINING], Gate.CLOSED)
        await do(end)

    play(story)


def test_a_service_that_stops_behind_its_gate_keeps_its_port_until_the_gate_opens():
    async def story(world, user, do):
        user._services["db"]["ports"] = ["5432:5432"]
        assert await user.up()
        (vm,) = (each for each in world[0].state.view.vms() if each.spec.publish)
        nets = [world[index].vmm.context.net for index in (0, 1)]

        def ports():
            machines = [net.scopes.names.machine(vm.vm_id) for net in nets]
            return {(each.is_gated, port.host_port) for each in machines for port in each.reach.ports}

        assert ports() == {(False, 5432)}
        await do(close)
        await do(confirm)
        await do(lambda cloud: cloud.vms.get(vm.vm_id).stop())
        await eventually(lambda: not world.processes("db"))
        await trio.sleep(5)
        assert ports() == {(True, 5432)}
        await do(end)
        await eventually(lambda: not ports())

    play(story, node_count=2, is_deployed=False)
