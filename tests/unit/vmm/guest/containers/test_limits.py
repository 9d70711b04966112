"""A small guest has the limits that popular programs ask of their host, and one service's full root stops no other."""

from pathlib import Path

import pytest
import trio

from formation.core.model.workload.private import PrivateFile
from formation.pack.base.agent_binary import compile_agent, find_compiler
from tests.cache import CACHE
from tests.unit.vmm.guest.containers.app_vm import app_vm, options
from tests.unit.vmm.real_guest.test_changes import GUEST, ask, pytestmark

pytestmark = [*pytestmark, pytest.mark.deep("guests")]
FILL = "fallocate -l 2G /large; cat /dev/zero >>/rest; sync; cat /dev/zero >>/rest; sync"
RESERVE = "/sys/fs/ext4/vda/reserved_clusters"


async def test_a_service_exceeds_the_kernels_defaults_and_keeps_its_own_sysctls(tmp_path):
    source = await trio.Path(Path(__file__).with_name("limits_probe.c")).read_bytes()
    program = compile_agent({"probe.c": source}, tmp_path, find_compiler(GUEST, CACHE))
    async with app_vm(tmp_path) as app:
        probe = PrivateFile(path="/probe", content=program, mode=0o755)
        web = await app.run("web", "/probe; exec sleep 9999", user="33", files=(probe,))
        await web.until(lambda: "done" in web.log)
        assert web.log.splitlines()[-1] == "done"
        assert await ask(web, "cat /proc/sys/kernel/pid_max /proc/sys/vm/max_map_count") == "4194304\n1048576"

        await app.run("search", options=options(sysctls={"vm.max_map_count": "2000000", "fs.file-max": "500000"}))
        assert await ask(await app.run("later"), "cat /proc/sys/vm/max_map_count /proc/sys/fs/file-max") == "2000000\n500000"


async def test_a_container_sets_the_network_settings_that_have_no_namespace(tmp_path):
    sysctls = {"net.core.rmem_max": "26214400", "net.core.netdev_max_backlog": "5000", "net.core.somaxconn": "77"}
    files = " ".join(f"/proc/sys/{name.replace('.', '/')}" for name in sysctls)
    async with app_vm(tmp_path) as app:
        sync = await app.run("sync", options=options(sysctls=sysctls))
        assert await ask(app.vm, f"cat {files}") == "26214400\n5000\n4096"
        assert await ask(sync, "cat /proc/sys/net/core/somaxconn") == "77"
        assert "cannot set" not in sync.log


async def test_a_container_starts_and_writes_on_a_root_disk_that_another_has_filled(tmp_path):
    async with app_vm(tmp_path) as app:
        before = await ask(app.vm, f"cat {RESERVE}")
        assert "No space" in await ask(await app.run("runaway"), FILL)
        new = await app.run("new")
        assert await ask(new, "head -c 8000000 /dev/zero >/file && sync && echo written") == "written"

        assert "No space" in await ask(new, FILL)
        await ask(new, "i=0; while mkdir /d$i; do i=$((i + 1)); done")
        with pytest.raises(AssertionError, match="root disk is full"):
            await app.run("third")

        await app.remove("runaway")
        await ask(app.vm, "sync")
        await app.run("third")
        assert await ask(app.vm, f"cat {RESERVE}") == before
