"""Freezing the volumes of a real Linux guest."""

import os

import pytest
import trio

from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.vmm.guest import freeze
from formation.vmm.guest.freeze import Freezer
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.process.layout import disk_file
from tests.unit.vmm.machines import VM
from tests.unit.vmm.real_guest import test_capture
from tests.unit.vmm.real_guest.test_changes import ask, running

pytestmark = test_capture.pytestmark
WRITE = "echo new >/a/file && echo new >/a/inner/file && echo written"


async def on_disk(tmp_path, volume):
    """Read a file without replaying the journal, which only a freeze empties."""
    command = ["debugfs", "-R", "cat /file", tmp_path / "vms" / VM / disk_file(volume)]
    env = {"PATH": os.environ["PATH"] + ":/usr/sbin:/sbin"}
    return (await trio.run_process(command, capture_stdout=True, capture_stderr=True, env=env)).stdout


async def test_writes_wait_only_while_the_node_holds_the_freeze(tmp_path, monkeypatch):
    config = VmGuestConfig(vm_id=VM, hostname="frozen", volumes=(("a", "/a", False), ("b", "/a/inner", False)))
    async with running(tmp_path) as (hypervisor, image):
        request = BootRequest(
            vm_id=VM,
            generation=1,
            vcpus=1,
            memory_mib=192,
            disk_gib=1,
            volumes=(Volume(name="a", size_gib=1), Volume(name="b", size_gib=1)),
            architecture=image.manifest.architecture,
            kernel_path=image.kernel_path,
            initrd_paths=image.initrd_paths,
            config_cpio=vm_config_cpio(config, image.manifest),
            layer_paths=image.layer_paths,
            nic=None,
        )
        vm = await hypervisor.boot_vm(request)
        with trio.fail_after(120):
            await vm.wait_ready()
        # The same volume at a second path must not be frozen twice.
        assert await ask(vm, "mkdir '/b 1' && mount --bind /a '/b 1' && echo old >/a/file && echo old >/a/inner/file") == ""
        freezer = Freezer(vm.agent)
        async with trio.open_nursery() as nursery, freezer.frozen():
            nursery.start_soon(ask, vm, WRITE)
            await trio.sleep(1)
            assert [await on_disk(tmp_path, volume) for volume in "ab"] == [b"old\n", b"old\n"]
            assert await ask(vm, "echo root >/file; cat /file /a/file") == "root\nold"
        assert (freezer.failure, await ask(vm, "cat /a/inner/file")) == ("", "new")

        # A restarted node greets the agent, which kills the sessions of the earlier node's programs.
        with pytest.raises(ConnectionResetError):  # noqa: PT012
            async with Freezer(vm.agent).frozen():
                vm.agent._forget("the node was killed")
                vm.agent._greet()
                raise ConnectionResetError
        with trio.fail_after(freeze.FREEZE_S_MAX - 5):
            assert await ask(vm, WRITE) == "written"

        # A node that hangs.
        impatient = tuple(part.replace(f"-t {freeze.FREEZE_S_MAX}", "-t 1") for part in freeze.FREEZE_PROGRAM)
        monkeypatch.setattr(freeze, "FREEZE_PROGRAM", impatient)
        async with (freezer := Freezer(vm.agent)).frozen():
            assert await ask(vm, WRITE) == "written"
        assert "could not keep its volumes frozen" in freezer.failure
