"""Hypervisor contract: the VM lifecycle. Runs on the fake, and on real hypervisors with tiny guests (marked `vm`)."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.core.errors import ConflictError, HostError, NotFoundError
from formation.supervision import Faults
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.hypervisor.host_shutdown import StopOrder, running_by_kind, shut_down_all, shut_down_guests
from formation.vmm.hypervisor.interface import BootRequest, StopHow
from formation.vmm.hypervisor.missing import MissingHypervisor
from formation.vmm.hypervisor.pvh import RESET
from tests.unit.vmm.machines import GREETING, VM, Bench, qemu_only, until_printed


async def test_boot_prints_and_stops(bench: Bench) -> None:
    """A killed VM keeps its disk and log."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        assert (vm.vm_id, vm.generation, vm.boot_ms, vm.has_ended) == (VM, 3, None, False)
        assert await until_printed(hypervisor, vm) == GREETING
        with pytest.raises(ConflictError):
            await hypervisor.boot_vm(bench.request())
        with trio.fail_after(20):
            assert await vm.stop(ask_guest=False) is StopHow.KILL
            assert "SIGKILL" in await vm.wait_exit()
        assert vm.has_ended
        assert await vm.stop(ask_guest=True) is StopHow.ALREADY
        assert hypervisor.inventory() == (VM,)
        assert await hypervisor.read_log(VM, tail_lines=10) == GREETING


@qemu_only
async def test_errors_in_the_console_and_the_agent_leave_the_driver_running(bench, monkeypatch, task_faults):
    """Only QEMU connects to the agent's port of a guest that has no agent."""

    async def fail(*_):
        raise RuntimeError

    with (faults := Faults()).collecting():
        async with bench.run() as hypervisor:
            monkeypatch.setattr("formation.vmm.guest.console.Console.feed", fail)
            monkeypatch.setattr("formation.vmm.guest.agent.GuestAgent.serve", fail)
            vm = await hypervisor.boot_vm(bench.request())
            with trio.fail_after(30):
                while len(faults.recent()) < 2:  # noqa: ASYNC110 - a process
                    await trio.sleep(0.02)
            assert await vm.stop(ask_guest=False) is StopHow.KILL
    assert set(task_faults.read().splitlines()) == {"guest agent: RuntimeError", "guest console: RuntimeError"}


async def test_stopped_vm_boots_again(bench: Bench) -> None:
    """The log continues across boots."""
    async with bench.run() as hypervisor:
        first = await hypervisor.boot_vm(bench.request())
        await until_printed(hypervisor, first)
        await first.stop(ask_guest=False)
        second = await hypervisor.boot_vm(bench.request())
        if isinstance(hypervisor, FakeHypervisor):
            await hypervisor.world.processes[VM].console.feed(GREETING)
        with trio.fail_after(10):
            while await hypervisor.read_log(VM, tail_lines=10) != GREETING * 2:  # noqa: ASYNC110 - a process
                await trio.sleep(0.02)
        assert not second.has_ended


async def test_disks_move_out_and_back_in(bench: Bench, tmp_path: Path) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await hypervisor.move_out(VM, tmp_path / "retained")
        assert (vm.has_ended, hypervisor.inventory()) == (True, ())
        assert (tmp_path / "retained" / "disk.raw").exists()
        await hypervisor.move_in(VM, tmp_path / "retained")
        assert hypervisor.inventory() == (VM,)
        assert not (await hypervisor.boot_vm(bench.request())).has_ended


async def test_process_outlives_the_node_and_is_adopted(bench: Bench) -> None:
    """Adoption is idempotent and keeps the generation."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await until_printed(hypervisor, vm)
    async with bench.run() as hypervisor:
        adopted = await hypervisor.adopt_vm(VM)
        assert adopted is not None
        assert (adopted.generation, adopted.started_ms, adopted.has_ended) == (3, vm.started_ms, False)
        assert await hypervisor.adopt_vm(VM) is adopted
        with trio.fail_after(20):
            await adopted.stop(ask_guest=False)
            await adopted.wait_exit()
        assert await hypervisor.adopt_vm(VM) is None


async def test_host_shutdown_does_not_resume_a_paused_guest(bench: Bench) -> None:
    """The VM may be running on another node by now. Its disk is kept."""
    async with bench.run() as hypervisor:
        await (await hypervisor.boot_vm(bench.request())).pause()
    if bench.kind != "fake":
        assert running_by_kind(bench.folder / "vms", {}) == {"qemu" if bench.kind == "qemu" else "cloud-hypervisor": [VM]}
    assert await shut_down_all(bench.make(), [VM]) == {VM: StopHow.KILL}
    assert await shut_down_guests(bench.folder) == {}
    assert bench.make().inventory() == (VM,)


async def test_host_shutdown_stops_dependents_first_and_limits_the_wait(autojump_clock: trio.abc.Clock) -> None:
    dependents = {"db": {"web", "not running"}, "web": {"proxy"}, "a": {"b"}, "b": {"a"}}
    began_s, turns_s = trio.current_time(), {}
    order = StopOrder(("proxy", *dependents), dependents)

    async def stop(vm_id: str) -> None:
        await order.wait_turn(vm_id)
        turns_s[vm_id] = round(trio.current_time() - began_s)
        await trio.sleep(5)
        order.note_end(vm_id)

    async with trio.open_nursery() as nursery:
        for vm_id in (*dependents, "proxy"):
            nursery.start_soon(stop, vm_id)
    assert turns_s == {"proxy": 0, "web": 5, "db": 10, "a": 30, "b": 30}


async def test_remove_ends_and_clears_everything(bench: Bench) -> None:
    """`remove_vm` is idempotent."""
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        with trio.fail_after(20):
            await hypervisor.remove_vm(VM)
            await vm.wait_exit()
        await hypervisor.remove_vm(VM)
        assert hypervisor.inventory() == ()
        with pytest.raises(NotFoundError):
            await hypervisor.read_log(VM, tail_lines=1)


async def test_end_before_ready_is_an_error(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request(RESET))
        if isinstance(hypervisor, FakeHypervisor):
            hypervisor.world.processes[VM].crash("the guest reset itself")
        with trio.fail_after(20), pytest.raises(HostError, match="the guest reset itself"):
            await vm.wait_ready()


async def test_console_stream_ends_with_the_process(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await until_printed(hypervisor, vm)
        stream = await vm.console.follow(tail_lines=5)
        assert await stream.receive_some() == GREETING
        await vm.stop(ask_guest=False)
        with trio.fail_after(5):
            assert await stream.receive_some() == b""


async def test_missing_hypervisor_names_the_package_to_install() -> None:
    missing = MissingHypervisor("QEMU is not installed", hint="apt install qemu-system-x86")
    request = Bench("fake", Path("/nowhere"), FakeHost())
    with pytest.raises(HostError) as caught:
        await missing.boot_vm(
            BootRequest(
                vm_id=VM,
                generation=0,
                vcpus=1,
                memory_mib=1,
                disk_gib=1,
                kernel_path=request.folder,
                initrd_paths=(),
                config_cpio=b"",
                nic=None,
            )
        )
    assert caught.value.hint == "apt install qemu-system-x86"
    assert missing.inventory() == ()
    assert await missing.adopt_vm(VM) is None
    with pytest.raises(NotFoundError):
        await missing.read_log(VM, tail_lines=1)
