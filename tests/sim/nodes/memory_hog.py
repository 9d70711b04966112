"""A last episode, in which the web service allocates without end. It has a random stream of its own."""

import random

import trio

from formation.core.model.workload.reasons import reports_kill_for_memory
from formation.vmm.host.memory import HostMemory
from tests.unit.node.nodes import eventually

KINDS = ("process", "tmpfs")
"""Where the memory is. Killing a process does not free a tmpfs."""
CHANCE = 0.15
HOST_MIB, OTHER_PROGRAMS_MIB, IDLE_MIB = 4096, 700, 200
MIB_PER_TICK, TICK_S, LENGTH_S = 4, 0.25, 60
START_MIB, RETURN_S = 2900, 120


def host_memory(host):
    used_mib = sum(vm.memory_bytes for vm in host.processes.values()) >> 20
    return HostMemory(HOST_MIB, HOST_MIB - OTHER_PROGRAMS_MIB - used_mib)


def draw_hog(seed):
    rng = random.Random(f"runaway {seed}")
    return rng.choice(KINDS) if rng.random() < CHANCE else ""


async def maybe_hog_memory(world):
    """The host never runs out, only the runaway is killed, its owner is told, and it returns."""
    kind, checks = draw_hog(world.plan.seed), world.checks
    hog = next((web.vm for web in world.processes("web") if web.is_active and web.model.is_healthy), None)
    if not kind or hog is None or not world.records[hog.vm_id].spec.may_borrow_memory:
        return
    world.trace(f"FAULT of {hog}: a runaway {kind}")
    checks.fault_count += 1
    hog.model.has_failed, is_reported = True, False
    others = [vm for vm in world.processes() if vm is not hog and vm.vm is vm]
    hog.memory_bytes = (START_MIB - IDLE_MIB * sum(vm.index == hog.index for vm in others)) << 20
    for vm in others:
        vm.memory_bytes = IDLE_MIB << 20
    for _ in range(round(LENGTH_S / TICK_S)):
        hog.model.request_count += 1
        is_freed = hog.has_ended or (kind == "process" and hog.model.oom_kill_count)
        hog.memory_bytes = IDLE_MIB << 20 if is_freed else hog.memory_bytes + (MIB_PER_TICK << 20)
        await trio.sleep(TICK_S)
        is_reported |= reports_kill_for_memory(world.records[hog.vm_id].status.reason)
        if not (node := world[hog.index]).state.status().has_quorum:
            # The VM's record cannot change, so `formation status` on its node must tell.
            is_reported |= any("more memory than was left" in each["text"] for each in node.status.summary()["warnings"])
        if host_memory(world.worlds[hog.index]).available_mib <= 0:
            checks.fail("memory", f"{hog} has exhausted its host")
        if any(vm.model.oom_kill_count for vm in others) or (kind == "process" and hog.has_ended):
            checks.fail("memory", f"more than the largest process of {hog} was killed")
    if not is_reported:
        checks.fail("memory", f"the status of {hog} did not tell of a kill")
    for vm in (hog, *others):
        vm.memory_bytes = 0
    checks.fault_count -= 1
    if world.inbox.has_lost_machine:
        # What ran there stays down, and no job runs without a quorum.
        await eventually(
            lambda: any(web.vm.vm_id == hog.vm_id and web.model.is_healthy for web in world.processes("web")), RETURN_S
        )
    else:
        await checks.check_return()
