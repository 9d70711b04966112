"""A VM leaves nothing on its host, whichever process ends at whichever step."""

from __future__ import annotations

import os
import shutil
import socket
import sys
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.vmm.hypervisor.detect import PROGRAM
from formation.vmm.hypervisor.interface import StopHow
from formation.vmm.hypervisor.process.jail import find_jail
from tests.unit.vmm.real_guest import node_life
from tests.unit.vmm.real_guest.inventory import Site
from tests.unit.vmm.real_guest.node_life import VM, make_hypervisor, make_request

pytestmark = [
    pytest.mark.vm,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="QEMU is not installed: apt install qemu-system-x86"),
]
MOMENTS = ("run", "disk.tmp", "initrd.cpio", "node/lease", "run/qmp.sock", "state.json")


async def test_full_lifecycle_leaves_nothing(site: Site) -> None:
    """While the VM runs, the inventory must show its resources."""
    before = site.inventory()
    hypervisor = make_hypervisor(site.root)
    async with trio.open_nursery() as nursery:
        await nursery.start(lambda *, task_status: hypervisor.run(task_status=task_status))
        await hypervisor.boot_vm(make_request(site.kernel, site.port))
        seen = site.inventory()
        assert all(seen[kind] != before[kind] for kind in ("processes", "ports", "files", "our descriptors"))
        assert bool(seen["groups"]) == find_jail().has_groups
        vm = await hypervisor.adopt_vm(VM)
        assert vm is not None
        assert await vm.stop(ask_guest=False) is StopHow.KILL
        await hypervisor.boot_vm(make_request(site.kernel, site.port))
        await hypervisor.remove_vm(VM)
        nursery.cancel_scope.cancel()
    assert site.inventory() == before


@pytest.mark.parametrize("moment", MOMENTS)
async def test_restarted_node_cleans_up_after_a_kill_during_boot(site: Site, moment: str) -> None:
    await check_cleanup_after_a_kill(site, moment)


@pytest.mark.parametrize("program", ["mke2fs", "cp"])
async def test_restarted_node_kills_a_program_that_still_writes_a_disk(site: Site, program: str, monkeypatch) -> None:
    """The next boot or restore uses the same temporary file, so that program would write to the new disk."""
    slow_program = site.root.with_name(program)
    slow_program.write_text(f"#!{sys.executable}\nimport os, time\nos.kill(os.getppid(), 9)\ntime.sleep(60)\n")
    slow_program.chmod(0o755)
    monkeypatch.setenv("PATH", str(slow_program.parent), prepend=os.pathsep)
    await check_cleanup_after_a_kill(site, program)


async def check_cleanup_after_a_kill(site: Site, moment: str) -> None:
    before = site.inventory()
    arguments = [node_life.__file__, str(site.root), str(site.kernel), str(site.port), moment]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = await trio.run_process([sys.executable, *arguments], check=False, env=environment)
    assert done.returncode == -9
    assert site.inventory()["files"] != before["files"]
    hypervisor = make_hypervisor(site.root)
    async with trio.open_nursery() as nursery:
        await nursery.start(lambda *, task_status: hypervisor.run(task_status=task_status))
        await hypervisor.adopt_vm(VM)
        await hypervisor.remove_vm(VM)
        nursery.cancel_scope.cancel()
    assert site.inventory() == before


@pytest.mark.parametrize("fault", ["no kernel", "port taken", "no program"])
async def test_failed_start_leaves_nothing(site: Site, fault: str) -> None:
    """The directory, process and cgroup are gone by the time the error is raised."""
    request = make_request(site.kernel, site.port)
    hypervisor = make_hypervisor(site.root)
    if fault == "no program":
        hypervisor._program = Path("/usr/bin/no-such-hypervisor")
    before = site.inventory()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        if fault == "port taken":
            request = make_request(site.kernel, taken.getsockname()[1])
        elif fault == "no kernel":
            site.kernel.write_bytes(b"no kernel")
        async with trio.open_nursery() as nursery:
            await nursery.start(lambda *, task_status: hypervisor.run(task_status=task_status))
            with pytest.raises(HostError):
                await hypervisor.boot_vm(request)
            nursery.cancel_scope.cancel()
    assert site.inventory() == before
