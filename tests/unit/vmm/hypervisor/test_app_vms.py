"""The hardware of an app VM, as the hypervisors report it."""

from __future__ import annotations

import socket
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.errors import ConflictError, HostError
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.spec import PortMap
from formation.net.lease import Forward, NicLease
from formation.vmm.guard import STOP_FILE
from formation.vmm.hypervisor.hardware import PLUGGED_LAYER_COUNT_MAX, Volume, is_layer_serial, layer_serial_of
from formation.vmm.hypervisor.interface import AGENT_STOP_DEADLINE_S, BootRequest, PortLostError
from formation.vmm.hypervisor.process.layer_links import LayerLinks
from formation.vmm.hypervisor.process.layout import layer_file
from formation.vmm.hypervisor.qemu.arguments import plugged_layer_node
from formation.vmm.hypervisor.qemu.layers import list_layers
from formation.vmm.hypervisor.qemu.vm import QemuVm
from tests.unit.vmm.machines import BENCHES, LETTING_GO, VM, Bench, attached_disks, channels_to, processes_only, qemu_only

unplugging_only = pytest.mark.parametrize("bench", BENCHES[1:3], indirect=True)
pytestmark = pytest.mark.slow


def app_request(bench: Bench) -> BootRequest:
    return replace(bench.request(LETTING_GO), is_app_vm=True)


def make_layers(folder: Path, count: int) -> list[Path]:
    (folder / "blobs").mkdir(parents=True)
    paths = [folder / "blobs" / str(index) for index in range(count)]
    for index, path in enumerate(paths):
        path.write_bytes(f"{index}\n".encode().ljust(4096 * (1 + index % 3), b"\0"))
    return paths


async def plugged(vm) -> set[str]:
    return set(await list_layers(vm.control) if isinstance(vm, QemuVm) else filter(is_layer_serial, await vm._disks()))


def open_layers(vm) -> list[Path]:
    return [fd for fd in Path(f"/proc/{vm._process.identity.pid}/fd").iterdir() if "/layers/" in str(fd.resolve())]


@unplugging_only
async def test_layers_are_shared_outlive_the_node_and_leave_nothing_behind(bench: Bench) -> None:
    paths = make_layers(bench.folder, 3)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(app_request(bench))
        first, second = await vm.plug_layers(paths[:2]), await vm.plug_layers([*paths[1:], paths[1]])
        assert first[1] == second[0] == second[2]
        assert [path.stat().st_nlink for path in paths] == [2, 2, 2]
        await vm.set_stop_timeout(70)
    async with bench.run() as hypervisor:
        vm = await hypervisor.adopt_vm(VM)
        assert vm._stop_deadline_s == AGENT_STOP_DEADLINE_S + 70
        assert (bench.folder / "vms" / VM / STOP_FILE).read_text().split()[0] == str(int(vm._stop_deadline_s * 1e9))
        assert await plugged(vm) == {*first, *second}
        await vm.keep_layers(second)
        assert await plugged(vm) == {*second}
        assert [path.stat().st_nlink for path in paths] == [1, 2, 2]
        await vm.stop(ask_guest=False)
        assert [path.stat().st_nlink for path in paths] == [1, 1, 1]


@qemu_only
async def test_qemu_sees_only_its_layers_and_closes_those_of_an_interrupted_call(bench: Bench) -> None:
    paths = make_layers(bench.folder, 3)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(app_request(bench))
        vm._folder.layers.add({layer_serial_of(path): path for path in paths})
        for path in paths[:2]:
            await vm.control.execute("blockdev-add", plugged_layer_node(layer_serial_of(path)))
        (serial,) = await vm.plug_layers(paths[:1])
        root = f"/proc/{vm._process.identity.pid}/root"
        assert not Path(f"{root}{paths[0].parent}").exists()
        with pytest.raises(OSError, match="Read-only file system"):
            Path(f"{root}{vm._folder.path}", layer_file(serial)).write_bytes(b"")
        assert len(open_layers(vm)) == 2
        await vm.keep_layers(())
        assert not open_layers(vm)
        assert not vm._folder.layers.serials()


@processes_only
async def test_a_snapshot_keeps_the_layers_of_a_removed_image(bench: Bench) -> None:
    paths, request = make_layers(bench.folder, 2), app_request(bench)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(request)
        serials = await vm.plug_layers(paths)
        snapshot = hypervisor.snapshot_path(VM, "monday")
        await vm.snapshot(snapshot)
        await vm.stop(ask_guest=False)
        paths[0].unlink()
        with pytest.raises(ConflictError, match="has the hardware of an app VM"):
            await hypervisor.boot_vm(replace(request, snapshot=snapshot, is_app_vm=False))
        vm = await hypervisor.boot_vm(replace(request, snapshot=snapshot))
        assert await plugged(vm) == {*serials}
        await vm.stop(ask_guest=False)
        await hypervisor.drop_snapshot(VM, "monday")
        assert paths[1].stat().st_nlink == 1


@processes_only
async def test_an_incoming_guest_gets_only_the_layers_of_its_services(bench: Bench) -> None:
    other = replace(bench, folder=bench.folder / "other")
    paths, theirs, request = make_layers(bench.folder, 2), tuple(make_layers(other.folder, 3)), app_request(bench)
    async with bench.run() as source, other.run() as target, trio.open_nursery() as nursery:
        vm = await source.boot_vm(request)
        serials = await vm.plug_layers(paths)
        try:
            arrival = await target.receive_vm(replace(request, plugged_layers=theirs[1:]))
            with pytest.raises(HostError, match="none of its services has on this node"):
                await vm.send(channels_to(arrival, nursery))
            await arrival.give_up()
            arrival = await target.receive_vm(replace(request, plugged_layers=theirs))
            await vm.send(channels_to(arrival, nursery))
            assert await plugged(await arrival.take()) == {*serials}
            assert [path.stat().st_nlink for path in theirs] == [2, 2, 1]
        finally:
            await target.remove_vm(VM)


@processes_only
async def test_ports_are_added_and_removed_while_it_runs(bench: Bench) -> None:
    nic = NicLease(vm_id=VM, address="127.0.0.1", bind_address="127.0.0.1", ports=(), mac="52:54:00:00:00:01")
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(app_request(bench), nic=nic))
        with socket.create_server(("127.0.0.1", 0)) as other:
            address = other.getsockname()
            port = PortMap(guest_port=80, transport="tcp", host_port=address[1])
            forward = Forward(address=address[0], port=port, guest_address="10.0.2.100")
            with pytest.raises(PortLostError):
                await vm.add_forward(forward)
        await vm.add_forward(forward)
    async with bench.run() as hypervisor:
        vm = await hypervisor.adopt_vm(VM)
        await vm.add_forward(forward)
        socket.create_connection(address).close()
        for _ in range(2):
            await vm.remove_forward(forward)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)


def test_a_layer_on_another_file_system_is_copied(tmp_path: Path) -> None:
    links = LayerLinks(tmp_path)
    links.make()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        (path,) = make_layers(Path(name), 1)
        serial = layer_serial_of(path)
        links.add({serial: path})
        assert links.serials() == {serial}
        assert (tmp_path / layer_file(serial)).read_bytes() == path.read_bytes()


@pytest.mark.deep("vms")
@unplugging_only
async def test_an_app_vm_takes_all_of_its_layers_and_volumes(bench: Bench) -> None:
    extra, *paths = make_layers(bench.folder, PLUGGED_LAYER_COUNT_MAX + 1)
    volumes = [Volume(name=f"v{index}", size_gib=1) for index in range(APP_VM_VOLUME_COUNT_MAX)]
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(app_request(bench), volumes=tuple(volumes[:-1])))
        serials = await vm.plug_layers(paths)
        await vm.add_disk(volumes[-1])
        assert await attached_disks(vm) >= {volume.name for volume in volumes}
        with pytest.raises(ConflictError, match="more than 248 different layers"):
            await vm.plug_layers([extra])
        async with hypervisor.capture(VM, since="") as capture:
            assert len(capture.disks) == len(volumes) + 1
            await vm.keep_layers(serials[1:])
            await vm.plug_layers([extra])
        assert await plugged(vm) == {*serials[1:], layer_serial_of(extra)}
