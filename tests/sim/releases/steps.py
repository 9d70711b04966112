"""Counts the steps of a change, injects the faults of a case, and checks that only the newest turn's key acts."""

from contextlib import suppress

import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.event import parse_event
from formation.core.event.workflows import WorkflowClaimed, WorkflowStarted
from formation.core.model.activity import KEY_PREFIX
from formation.node.submit import IntentSubmitter
from formation.state.change_feed import Level
from formation.state.log.op import intent_op
from formation.state.log.validate import object_id_of
from formation.state.machine.apply import State
from tests.sim.nodes.system import RUNNING_AS
from tests.unit.node.nodes import USER

# Long enough for another node to take over.
OUTAGE_S = 50
LATE_S_MAX = 5


class Steps:
    def __init__(self, world, case, patch, kill_client):
        self.count, self.is_counting, self.fault_count = 0, False, 0
        self.is_started = False
        """Whether the workflow of the change has reached the replicated state."""
        self._world, self._case, self._kill_client = world, case, kill_client
        self._seen, self._withheld, self._switching = set(), [], trio.Lock()
        self._keys, self._position = {}, (0, 0)
        submit, apply = IntentSubmitter.submit_parsed, State.apply

        async def submit_step(submitter, signed, **options):
            return await self._submit(signed, lambda: submit(submitter, signed, **options))

        def apply_and_check(state, op, *, index):
            void = apply(state, op, index=index)
            if not void and (state.height, index) > self._position:
                self._position = state.height, index
                self._check_fence(op)
            return void

        patch.setattr(IntentSubmitter, "submit_parsed", submit_step)
        patch.setattr(State, "apply", apply_and_check)

    async def _submit(self, signed, submit):
        case, intent, index = self._case, signed.intent, RUNNING_AS.get().index
        if not self.is_counting or signed.digest in self._seen or KEY_PREFIX in intent.object_id:
            return await submit()
        self._seen.add(signed.digest)
        self.count += 1
        self._world.trace(f"step {self.count} on n{index}: {intent.verb} {self._world.name_of(intent.object_id)[:24]}")
        if self.count not in (case.step, case.step + case.next_step):
            return await submit()
        fault = case.fault if self.count == case.step else "restart"
        if case.moment == "during" or fault == "client":
            self._begin(fault, index, delay_s=self._world.rng.choice((0.01, 0.1, 3)) * self._world.rng.random())
            return await submit()
        try:
            if case.moment == "after":
                await submit()
            elif intent.key != USER.public_key:
                self._withheld.append(signed)
        finally:
            self._begin(fault, index, delay_s=0)
        await trio.sleep(1)
        raise UnavailableError("the response was lost")

    def _begin(self, fault, index, *, delay_s):
        self.fault_count += 1
        self._world._nursery.start_soon(self._inject, fault, index, delay_s)

    async def _inject(self, fault, index, delay_s):
        world = self._world
        RUNNING_AS.set(None)
        await trio.sleep(delay_s)
        world.trace(f"FAULT {fault} n{index}")
        self._kill_client()
        world.checks.fault_count += 1
        if fault == "partition":
            world.partition(index)
            await trio.sleep(OUTAGE_S)
            world.partition()
        elif fault != "client":
            await self._take_down(fault, index)
        world.trace(f"FAULT ENDS {fault} n{index}")
        world.checks.fault_count -= 1
        self.fault_count -= 1

    async def _take_down(self, fault, index):
        world = self._world
        async with self._switching:
            await (world.kill if fault == "restart" else world.cut_power)(index)
        await trio.sleep(1)
        if fault == "loss" and self._can_do_without(index):
            world.destroyed.add(index)
            return
        await trio.sleep(OUTAGE_S if fault == "loss" else 0)
        async with self._switching:
            await world.boot_machines(*{index} - world.destroyed)

    def _can_do_without(self, index):
        """A machine returns if the quorum needs it, or if it has data that no other gets without a command."""
        world, node_id = self._world, self._world.node_ids[index]
        if world.plan.voter_count == 1 and index == 0:
            return False
        volumes = [each for node in world.running.values() for each in node.state.view.volumes()]
        if any(each.node_id == node_id and not each.taken_ms for each in volumes):
            return False
        view = world[min(world.running)].state.view if world.running else None
        unread = filter(None, (view.volume_point(each) for each in volumes if not each.taken_ms))
        if self._case.action in ("restore", "bad_update") and any(point.holders == (node_id,) for point in unread):
            return False
        return self._case.has_failover or all(world.holder(each.vm_id) != index for each in volumes)

    def _check_fence(self, op):
        if isinstance(op.event, WorkflowStarted | WorkflowClaimed):
            self.is_started |= self.is_counting
            self._keys[op.event.name] = op.event.key
            while self._withheld:
                self._world._nursery.start_soon(self._write_late, self._withheld.pop(), self._world.node_ids.index(op.node_id))
        elif op.key not in (b"", USER.public_key, *self._keys.values()):
            self._world.checks.fail("fence", f"{op.verb} of an earlier turn took effect after the next claim")

    async def _write_late(self, signed, index):
        """A node that skips its own checks writes a step of the previous runner."""
        event, hypervisor = parse_event(signed.intent.verb, signed.intent.body), self._world.hypervisors[index]
        self._world.trace(f"n{index} writes a late {event.verb}")
        op = intent_op(signed, object_id_of(signed), op_class=event.op_class)
        with trio.move_on_after(LATE_S_MAX), suppress(FormationError):
            await hypervisor.node.state.append_op(event.topic, op, Level.FINAL)
