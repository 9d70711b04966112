"""A script that migrates a guest between two local hypervisors while the guest serves a TCP connection.

    unshare --net python -m tests.unit.vmm.real_guest.moving_guest DIRECTORY MANIFEST KERNEL INITRD …

Run it as root in its own network namespace, where it creates a bridge and two taps. It prints its measurements as a JSON
object, in milliseconds.
"""

from __future__ import annotations

import json
import socket
import struct
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import trio

from formation.net.lease import NicLease
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.pack.manifest import ImageManifest, parse_manifest
from formation.supervision import TaskStatus
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import BootRequest, Hypervisor
from formation.vmm.hypervisor.process.jail import free_user
from tests.unit.vmm.machines import VM, channels_to

HOST, GUEST, PORT = "10.77.0.1", "10.77.0.2", 80
# The pause between probes, which is also the resolution of a measured gap.
PAUSE_S = 0.005


def make_network(user: int) -> None:
    """Create a bridge with this host on it, and a tap owned by `user` for each hypervisor.

    Since Linux 7, opening a tap that has no owner needs CAP_NET_ADMIN.
    """
    commands = ["link set lo up", "link add br0 type bridge", f"addr add {HOST}/24 dev br0", "link set br0 up"]
    for tap in ("tap0", "tap1"):
        commands += [f"tuntap add {tap} mode tap user {user} vnet_hdr", f"link set {tap} master br0 up"]
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


class Gaps:
    """Tracks the longest time between two responses."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self._last_s = 0.0

    def note(self) -> None:
        now_s = time.perf_counter()
        if self._last_s:
            self.longest_s = max(self.longest_s, now_s - self._last_s)
        self._last_s = now_s


async def echo(gaps: Gaps, *, task_status: TaskStatus[None]) -> None:
    """Send numbers over one connection, and check that each comes back in order."""
    stream = await trio.open_tcp_stream(GUEST, PORT)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    number, buffer = 0, b""
    while True:
        await stream.send_all(b"%d\n" % number)
        while b"\n" not in buffer:
            data = await stream.receive_some()
            assert data, "the connection ended"
            buffer += data
        line, _, buffer = buffer.partition(b"\n")
        assert int(line) == number
        gaps.note()
        number += 1
        if number == 10:
            task_status.started(None)
        await trio.sleep(PAUSE_S)


async def ping(gaps: Gaps) -> None:
    """Send ICMP echo requests (RFC 792) without waiting for replies."""
    sock = trio.socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)

    async def listen() -> None:
        while True:
            packet = await sock.recv(2048)
            if packet[20] == 0:
                gaps.note()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen)
        for number in range(1 << 16):
            words = (0x0800, 0, 1, number)
            total = sum(words)
            checksum = ~((total & 0xFFFF) + (total >> 16)) & 0xFFFF
            await sock.sendto(struct.pack(">4H", 0x0800, checksum, 1, number), (GUEST, 0))
            await trio.sleep(PAUSE_S)


def request_for(kernel: Path, manifest: ImageManifest, archives: list[Path], tap: str) -> BootRequest:
    config = VmGuestConfig(vm_id=VM, hostname="mover", address=f"{GUEST}/24", gateway=HOST, dns=())
    mac = "52:54:00:77:00:02"
    return BootRequest(
        vm_id=VM,
        generation=1,
        vcpus=1,
        memory_mib=192,
        disk_gib=1,
        architecture=manifest.architecture,
        kernel_path=kernel,
        initrd_paths=tuple(archives[: len(manifest.initramfs)]),
        config_cpio=vm_config_cpio(config, manifest),
        layer_paths=tuple(archives[len(manifest.initramfs) :]),
        nic=NicLease(vm_id=VM, address=GUEST, bind_address=HOST, ports=(), mac=mac, tap=tap),
        volumes=(Volume(name="data", size_gib=1),),
    )


async def move(here: Hypervisor, there: Hypervisor, request: BootRequest, nursery: trio.Nursery) -> dict[str, float]:
    vm = await here.boot_vm(request)
    with trio.fail_after(120):
        boot_ms = await vm.wait_ready()
    echoes, pings = Gaps(), Gaps()
    await nursery.start(echo, echoes)
    nursery.start_soon(ping, pings)
    await trio.sleep(1)
    before = [round(gaps.longest_s * 1000) for gaps in (echoes, pings)]
    assert request.nic is not None
    nic = NicLease(vm_id=VM, address=GUEST, bind_address=HOST, ports=(), mac=request.nic.mac, tap="tap1")
    begun_s = time.perf_counter()
    arrival = await there.receive_vm(replace(request, nic=nic, boot_ms=boot_ms))
    stood_ms = await vm.send(channels_to(arrival, nursery))
    sent_s = time.perf_counter()
    taken = await arrival.take()
    total_s = time.perf_counter() - begun_s
    taken_s = time.perf_counter() - sent_s
    await here.remove_vm(VM)
    await trio.sleep(1)
    assert await taken.wait_ready() == boot_ms
    return {
        "total": round(total_s * 1000),
        "down": stood_ms + round(taken_s * 1000),
        "tcp_gap": round(echoes.longest_s * 1000),
        "ping_gap": round(pings.longest_s * 1000),
        "tcp_gap_before": before[0],
        "ping_gap_before": before[1],
    }


async def main(folder: Path, manifest: Path, kernel: Path, *archives: Path) -> None:
    make_network(free_user(folder / VM))
    image = parse_manifest(manifest.read_bytes())
    async with trio.open_nursery() as nursery:
        nodes = []
        for name in ("here", "there"):
            data_dir = folder / name
            data_dir.mkdir()
            nodes.append(await choose_hypervisor("qemu", accelerator="auto", data_dir=data_dir))
            await nursery.start(nodes[-1].run)
        try:
            figures = await move(nodes[0], nodes[1], request_for(kernel, image, list(archives), "tap0"), nursery)
        finally:
            with trio.CancelScope(shield=True):
                for node in nodes:
                    await node.remove_vm(VM)
        print(json.dumps(figures))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, *map(Path, sys.argv[1:]))
