"""What containers meet after weeks: crashes, many health checks, and full disks. The checks share one boot."""

from contextlib import suppress
from pathlib import Path

import pytest
import trio

from formation.core.model.workload.private import PrivateFile
from formation.pack.base.agent_binary import compile_agent, find_compiler
from tests.cache import CACHE
from tests.unit.vmm.guest.containers.app_vm import app_vm, options
from tests.unit.vmm.guest.containers.test_runtime import DATA
from tests.unit.vmm.real_guest.test_changes import GUEST, ask, pytestmark, until  # noqa: F401

CRASHES_ON_REQUEST = "echo run $(/probe) /dev/shm/*; touch /dev/shm/old; sleep 9999; exit 1"


async def crash(container):
    """Return what the next run has found."""
    await container.until(lambda: "run " in container.log)
    container.log = ""
    await container.agent.run(("sh", "-c", "until killall sleep; do :; done"), timeout_s=60)
    await container.until(lambda: "run " in container.log)
    return container.log.partition("run ")[2].splitlines()[0]


def fill(directory):
    return f"cd {directory}; fallocate -l 2G large; cat /dev/zero >rest; sync; i=0; while mkdir d$i; do i=$((i + 1)); done"


async def check_a_crash_leaves_no_ipc_objects_unless_they_are_shared(app, probe):
    owner = await app.run("owner", CRASHES_ON_REQUEST, files=(probe,))
    assert await crash(owner) == "3 /dev/shm/*"
    sidecar = await app.run("sidecar", CRASHES_ON_REQUEST, files=(probe,), options=options(container={"ipc_of": "owner"}))
    assert await crash(sidecar) == await crash(owner) == "0 /dev/shm/old"


async def check_commands_and_crashes_leak_nothing(app, probe):
    web = await app.run("web", CRASHES_ON_REQUEST, files=(probe,))
    inventory = f"""
        cd /sys/fs/cgroup/containers/{web.vm_id}; cat pids.current; find -type d | wc -l
        for pid in $(cat runtime/cgroup.procs); do ls /proc/$pid/fd; cat /proc/$pid/mounts; done | wc -l
    """
    await until(web, "pidof sleep | wc -w", "1")
    before = await ask(app.vm, inventory)
    await ask(web, "setsid sleep 9999 >/dev/null 2>&1 &")
    assert await ask(app.vm, inventory) != before
    await crash(web)
    for _ in range(100):
        await ask(web, "true &")
    with suppress(trio.TooSlowError):
        await web.agent.run(("sh", "-c", "trap '' HUP; sleep 999 | cat"), timeout_s=1)
    await until(app.vm, inventory, before)


async def check_a_full_volume_can_be_emptied(app):
    web = await app.run("writer", options=DATA)
    assert "No space" in await ask(web, fill("/data"))
    await web.stop()
    assert await ask(await app.run("writer", options=DATA), "rm /data/large; echo x >/data/new; cat /data/new") == "x"


async def check_a_full_root_disk_can_be_emptied_after_a_reboot(app):
    await app.run("db")
    assert "No space" in await ask(await app.run("hog"), fill("/www"))
    await app.vm.stop(ask_guest=True)
    await app.boot()
    db, hog = await app.run("db"), await app.run("hog")
    assert await ask(hog, "rm /www/large; sync") == ""
    assert await ask(db, "echo x >/new; cat /new") == "x"


@pytest.mark.deep("guests")
async def test_containers_last(tmp_path):
    source = await trio.Path(Path(__file__).with_name("ipc_probe.c")).read_bytes()
    program = compile_agent({"probe.c": source}, tmp_path, find_compiler(GUEST, CACHE))
    probe = PrivateFile(path="/probe", content=program, mode=0o755)
    async with app_vm(tmp_path) as app:
        await check_a_crash_leaves_no_ipc_objects_unless_they_are_shared(app, probe)
        await check_commands_and_crashes_leak_nothing(app, probe)
        await check_a_full_volume_can_be_emptied(app)
        await check_a_full_root_disk_can_be_emptied_after_a_reboot(app)
