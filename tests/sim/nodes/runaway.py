"""The database writes to its growing volume until that fails, and then deletes the data."""

import trio

from formation.core.units import GIB, MIB
from formation.vmm.service.reports import exchanges_reports

# A fast disk's rate.
STEP_S, STEP_BYTES = 0.5, GIB
# Of a capacity of 100 GiB, and more than a disk's first size.
WRITTEN_GIB_MIN, WRITTEN_GIB_MAX = 80, 96
SETTLE_S = 35


def _free_bytes(world, process, name):
    space = world.worlds[process.index].disk_space(process.vm_id, name)
    return space.inside.free_bytes - process.model.reserved_bytes.get(name, 0)


def _warned_nodes(world, process):
    """Return whether each node warns. Below the feature level, a node that advertises an old version gets no measurements."""
    view, record = world[process.index].state.view, world.records[process.vm_id]
    warned = {}
    for index, node in world.running.items():
        if index == process.index or exchanges_reports(view, view.node(world.node_ids[index])):
            warned[index] = bool(node.vm_views.show(record)["warnings"])
    return warned


async def maybe_run_away(world):
    writers = [db.vm for db in world.processes("db") if db.is_active and db.model.is_healthy and db.plugged]
    if world.plan.seed % 4 != 1 or len(writers) != 1 or not world[min(world.running)].state.status().has_quorum:
        return
    (process,), fail = writers, world.checks.fail
    used, key = world.worlds[process.index].used_bytes, (process.vm_id, process.plugged[0])
    world.trace(f"{process} writes without end")
    used[key] = 0
    # A VM that sleeps when idle reserves no margin for its disks.
    most_gib = WRITTEN_GIB_MAX + bool(world.records[process.vm_id].spec.sleep_after_s)
    while (free_bytes := _free_bytes(world, process, key[1])) > 0 and used[key] <= most_gib * GIB:
        used[key] += min(free_bytes, STEP_BYTES)
        await trio.sleep(STEP_S)
    await trio.sleep(SETTLE_S)
    if process.has_ended:
        return
    if not WRITTEN_GIB_MIN * GIB <= used[key] <= most_gib * GIB:
        fail("grows", f"{process} could write {used[key] // GIB} GiB")
    for other in world.worlds[process.index].processes.values():
        if other is not process and _free_bytes(world, other, "root") < 256 * MIB:
            fail("grows", f"{process} has left {other} no space")
    if silent := [index for index, is_warned in _warned_nodes(world, process).items() if not is_warned]:
        fail("grows", f"the nodes {silent} do not warn that {process} is full")
    del used[key]
    await trio.sleep(SETTLE_S)
    held_gib, free_gib = world.records[process.vm_id].status.has.disk_gib, _free_bytes(world, process, key[1]) // GIB
    if process.has_ended:
        return
    if any(_warned_nodes(world, process).values()) or held_gib > 2 or free_gib < WRITTEN_GIB_MIN * 3 // 4:
        fail("grows", f"{process} is empty again, but holds {held_gib} GiB and has {free_gib} GiB free, or is warned")
