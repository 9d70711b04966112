"""A last episode, in which a power cut loses or damages the database's volume. It has a random stream of its own."""

import random
import re

import trio

from formation.testing.hypervisor import REPAIRABLE, UNREPAIRABLE

KINDS = ("lose_volume", "lose_directory", REPAIRABLE, UNREPAIRABLE)
CHANCE = 0.25
# Two of the short copy intervals, in which the node could copy the loss.
NOTICE_S = 25
READ_COUNT_MAX = 8


def draw_loss(seed):
    rng = random.Random(f"volume {seed}")
    return rng.choice(KINDS) if rng.random() < CHANCE else ""


async def lose_volume(world, user):
    """The owner gives only the command that the VM's status names, and the database must return with its point's rows."""
    kind, checks = draw_loss(world.plan.seed), world.checks
    process = next((vm for vm in world.processes("db") if vm.is_active and vm.model.is_healthy and vm.rows), None)
    if not kind or process is None:
        return
    index, vm_id, saved = process.index, process.vm.vm_id, set(process.rows)
    # The other services of an app VM lose their volumes too.
    others = {each.model.service: set(each.rows) for each in process.vm.containers.running.values()}
    if not await user._run("back up db", lambda cloud: cloud.backups.take_point(vm_id)) or not process.is_active:
        return
    world.trace(f"FAULT of the volume of {process}: {kind}")
    checks.fault_count += 1
    await world.cut_power(index)
    _harm(world.worlds[index], vm_id, kind)
    if kind != REPAIRABLE:
        for service, rows in (others or {"db": saved}).items():
            checks.note_destroyed_rows(service, kept=rows)
    await world.boot_machines(index)
    for _ in range(READ_COUNT_MAX):
        await trio.sleep(NOTICE_S)
        if world.processes("db"):
            break
        if named := re.search(r"formation vm recover \S+ --to (\w+);", world.records[vm_id].status.reason):
            checks.allow_recovery("db", vm_id, is_empty=False)
            await user._run(named[0], lambda cloud, to=named[1]: cloud.vms.get(vm_id).recover(to=to))
            break
    checks.fault_count -= 1
    await checks.check_return()
    checks.check_disks()


def _harm(host, vm_id, kind):
    if kind in (REPAIRABLE, UNREPAIRABLE):
        host.data[vm_id].append(kind)
    elif kind == "lose_volume":
        host.disks[vm_id] = {"root": host.disks[vm_id]["root"]}
        del host.data[vm_id]
    else:
        del host.disks[vm_id], host.data[vm_id], host.logs[vm_id]
