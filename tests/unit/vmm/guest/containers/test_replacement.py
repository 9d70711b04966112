"""A container is replaced again and again beside a running one, and leaves nothing behind."""

import pytest
import structlog

from formation.vmm.guest.agent_wire import CONTAINER_SLOTS
from formation.vmm.hypervisor.hardware import layer_serial_of
from tests.unit.vmm.guest.containers.app_vm import app_vm, mount, options
from tests.unit.vmm.real_guest.test_changes import ask, pytestmark  # noqa: F401

log = structlog.get_logger(__name__)

INVENTORY = """
count() { name=$1; shift; echo "$name $#"; }
count disks /sys/block/*
count mounted-layers /sys/fs/erofs/[sv]d*
count mounts $(cut -d' ' -f1 /proc/1/mountinfo)
count cgroups $(find /sys/fs/cgroup -type d)
count interfaces /sys/class/net/*
count files $(find /run/formation/containers /run/formation/network /run/formation/disk/containers)
count supervisors $(ps | awk '/containers [s]tart/ { print $1 }')
"""
# Unlike MemAvailable, this does not depend on the free pages that the balloon is reporting.
USED_KIB = """
sync; echo 3 >/proc/sys/vm/drop_caches; sleep 1; echo 3 >/proc/sys/vm/drop_caches
awk '/^(AnonPages|Shmem|Slab|PageTables|Percpu|VmallocUsed):/ { sum += $2 } END { print sum }' /proc/meminfo
"""
# Caches of the kernel fill over the first rounds.
GROWTH_KIB_MAX = 2048


async def replace(app, number):
    name, image = f"web{number}", 1 + number % 2
    script = "echo written >/file; echo >>/data/rounds; cat /www/index.html; echo; exec httpd -f"
    web = await app.run(name, script, image=image, options=options(shared=(mount("data", "/data"),)), expose=((80, "tcp"),))
    await web.until(lambda: ("one", "two")[number % 2] in web.log)
    assert (await web.agent.run(("true",), timeout_s=60))[0] == 0
    if number % 3:
        await web.stop()
    await remove(app, name)
    await web.until(lambda: web.has_ended)


async def remove(app, name):
    await app.remove(name)
    await app.vm.keep_layers([layer_serial_of(path) for path in app.images[0].layer_paths])


@pytest.mark.parametrize("count", [2, pytest.param(200, marks=[pytest.mark.deep("guests"), pytest.mark.timeout(1200)])])
async def test_replacing_a_container_leaks_nothing(tmp_path, count):
    async with app_vm(tmp_path) as app:
        neighbour = await app.run("db", options=options(shared=(mount("data", "/data"),)))
        alone = await inventory(app)
        await app.run("extra", image=2)
        assert [name for name, found in (await inventory(app)).items() if found <= alone[name]] == [], "these would miss a leak"
        await remove(app, "extra")
        await replace(app, 0)
        before_kib, before = int(await ask(app.vm, USED_KIB)), await inventory(app)
        for number in range(1, count + 1):
            await replace(app, number)
        growth_kib = int(await ask(app.vm, USED_KIB)) - before_kib
        log.info("measured", growth_kib=growth_kib, **before)
        assert await inventory(app) == before
        assert growth_kib < GROWTH_KIB_MAX
        assert await app.containers.list() == {neighbour.vm_id: (True, b"db")}
        assert await ask(neighbour, "wc -l </data/rounds") == str(count + 1)
        assert not neighbour.agent.problem


async def inventory(app):
    counts = {name: int(count) for name, count in map(str.split, (await ask(app.vm, INVENTORY)).splitlines())}
    # The driver reads the guest's clock at any time, in a slot outside this range.
    running = app.vm.agent._programs.keys() & CONTAINER_SLOTS
    return counts | {"slots": len(running) + len(app.vm.agent._abandoned)}
