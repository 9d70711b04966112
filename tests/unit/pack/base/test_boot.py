"""Images built from Debian's packages and booted in QEMU, as the VM manager boots them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from formation.core.health import HealthCheck
from formation.core.linux.architecture import AMD64, ARM64, NATIVE, Architecture
from formation.pack.base.rootfs import prepare_base
from formation.pack.builder.image import BuildProgress
from formation.pack.fs.cpio import read_cpio
from formation.pack.guest import AGENT_PORT_NAME, AGENT_PROGRAM, VmGuestConfig, kernel_arguments, layer_serial, vm_config_cpio
from formation.pack.pull.resolver import LocalImage, PullProgress
from formation.pack.service import PackService
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.health import check_program
from tests.cache import CACHE
from tests.unit.pack.images import OTHER, NoPeers

HELLO = Path(__file__).parents[4] / "examples" / "hello"
# Strings that break a shell script unless it treats them as data.
NASTY = (
    "plain",
    "two words",
    'it\'s "quoted"',
    "$(touch /owned) `id` $HOME",
    "line one\nline two",
    "*",
    "",
    "\\n",
    "--",
    "é ✓",
)
MACHINES = {AMD64: ("-M", "q35", "-cpu", "max"), ARM64: ("-M", "virt", "-cpu", "cortex-a72")}

pytestmark = [
    pytest.mark.vm,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which(NATIVE.qemu_program) is None, reason="needs QEMU"),
    pytest.mark.skipif(shutil.which("mke2fs", path=os.environ["PATH"] + ":/sbin:/usr/sbin") is None, reason="needs mke2fs"),
]


class Guest:
    """A running guest: its agent and its serial log."""

    def __init__(self, process: trio.Process, nursery: trio.Nursery, folder: Path, started_s: float) -> None:
        self.process, self._nursery, self._directory, self._started_s = process, nursery, folder, started_s
        self._heard, self._words = trio.open_memory_channel[str](100)
        self._host = trio.CancelScope()

    async def meet(self) -> None:
        """Reconnect to the agent with fresh state, as a restarted node does."""
        self._host.cancel()
        self._host = trio.CancelScope()
        self.agent = GuestAgent("vm-aaaaaaaaaaaaaaaa", self._hear)
        socket = await self._connect()
        self._nursery.start_soon(self._serve, trio.SocketStream(socket), self._host)

    async def _connect(self) -> trio.socket.SocketType:
        while True:
            socket = trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM)
            try:
                await socket.connect(str(self._directory / "agent.sock"))
            except (FileNotFoundError, ConnectionRefusedError):
                # The socket file exists before QEMU listens on it.
                socket.close()
                assert self.process.poll() is None, self.log()
                await trio.sleep(0.01)
            else:
                return socket

    async def _serve(self, port: trio.SocketStream, host: trio.CancelScope) -> None:
        with host:
            async with port:
                await self.agent.serve(port)

    async def _hear(self, word: bytes) -> None:
        self._heard.send_nowait(word.decode())

    async def word(self) -> str:
        """Return the guest's next status message. After each connect, the first is `starting` or `ready`."""
        return await self._words.receive()

    async def until_ready(self) -> None:
        while (word := await self.word()) != "ready":
            assert word == "starting", f"{word}\n{self.log()}"

    def log(self) -> str:
        return (self._directory / "serial.log").read_text(errors="replace")

    def elapsed_s(self) -> float:
        return time.perf_counter() - self._started_s

    async def fetch(self, port: int, path: str = "/") -> bytes:
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        async with stream:
            await stream.send_all(f"GET {path} HTTP/1.0\r\nHost: guest\r\n\r\n".encode())
            return b"".join([piece async for piece in stream])

    async def type_line(self, text: str, *, until: str) -> None:
        """Write a line to the serial console, and wait until its log contains `until`."""
        socket = trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM)
        await socket.connect(str(self._directory / "serial.sock"))
        async with trio.SocketStream(socket) as stream:
            await stream.send_all(text.encode() + b"\n")
            while until not in self.log():
                # An arm64 guest stops while its output is unread.
                with trio.move_on_after(0.05):
                    assert await stream.receive_some()

    async def shut_down(self) -> None:
        assert self.agent.shut_down_nowait()
        assert await self.word() == "stopping"
        await self.process.wait()


@asynccontextmanager
async def booted(
    folder: Path, image: LocalImage, config: VmGuestConfig, port: int, *, disk_gib: int = 1
) -> AsyncIterator[Guest]:
    """Boot the guest in QEMU, and kill it on exit if it is still running."""
    disk, initrd, agent = folder / "disk", folder / "initrd", folder / "agent.sock"
    volumes = [name for name, _, _ in config.volumes]
    for path in (disk, *(folder / name for name in volumes)):
        await make_disk(path, disk_gib)
    initrd.write_bytes(b"".join(p.read_bytes() for p in image.initrd_paths) + vm_config_cpio(config, image.manifest))
    agent.unlink(missing_ok=True)
    started_s, architecture = time.perf_counter(), image.manifest.architecture
    # fmt: off
    command = [
        architecture.qemu_program, "-nodefaults", "-no-user-config", "-display", "none", "-no-reboot",
        *MACHINES[architecture], "-accel", "tcg,thread=multi,tb-size=64", "-m", str(image.manifest.config.memory_mib),
        "-kernel", str(image.kernel_path), "-initrd", str(initrd), "-append", kernel_arguments(architecture),
        "-chardev", f"socket,id=serial0,path={folder / 'serial.sock'},server=on,wait=off,logfile={folder / 'serial.log'}",
        "-serial", "chardev:serial0", "-monitor", f"unix:{folder / 'monitor.sock'},server=on,wait=off",
        "-drive", f"if=none,id=disk0,file={disk},format=raw", "-device", "virtio-blk-pci,drive=disk0",
        *(word for index, path in enumerate(image.layer_paths) for word in (
            "-drive", f"if=none,id=layer{index},file={path},format=raw,readonly=on",
            "-device", f"virtio-blk-pci,drive=layer{index},serial={layer_serial(index)}",
        )),
        *(word for name in volumes for word in (
            "-drive", f"if=none,id={name},file={folder / name},format=raw",
            "-device", f"virtio-blk-pci,drive={name},serial={name}",
        )),
        "-device", "virtio-rng-pci", "-device", "virtio-serial-pci",
        "-netdev", f"user,id=net0,hostfwd=tcp:127.0.0.1:{port}-:80", "-device", "virtio-net-pci,netdev=net0,romfile=",
        "-chardev", f"socket,id=agent0,path={agent},server=on,wait=off",
        "-device", f"virtserialport,chardev=agent0,name={AGENT_PORT_NAME}",
    ]
    # fmt: on
    process = await trio.lowlevel.open_process(command, stdin=subprocess.DEVNULL)
    try:
        async with trio.open_nursery() as nursery:
            guest = Guest(process, nursery, folder, started_s)
            await guest.meet()
            yield guest
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            if process.poll() is None:
                process.kill()
            await process.wait()


async def make_disk(disk: Path, size_gib: int) -> None:
    """Create an ext4 disk, or enlarge an existing disk file."""
    is_new = not disk.exists()
    disk.touch()
    os.truncate(disk, size_gib << 30)
    if is_new:
        path = os.environ["PATH"] + ":/sbin:/usr/sbin"
        command = ["mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=1,lazy_journal_init=1", str(disk)]
        await trio.run_process(command, env={"PATH": path})


async def free_port() -> int:
    with trio.socket.socket() as socket:
        await socket.bind(("127.0.0.1", 0))
        port: int = socket.getsockname()[1]
        return port


async def image_of(context: Path, data_dir: Path, architecture: Architecture = NATIVE) -> LocalImage:
    pack = PackService(data_dir=data_dir, cache_dir=CACHE, p2p=NoPeers(), architecture=architecture)

    def ignore(_: BuildProgress | PullProgress) -> None:
        return

    async with trio.open_nursery() as nursery:
        await nursery.start(pack.run)
        start_s = time.perf_counter()
        built = await pack.build_image(context, progress=ignore)
        first_s = time.perf_counter() - start_s
        again = await pack.build_image(context, progress=ignore)
        print(f"\nbuild {first_s:.3f} s, again {time.perf_counter() - start_s - first_s:.3f} s, {built.size_bytes} bytes")
        assert (again.digest, again.cached) == (built.digest, True)
        image = await pack.resolve_image(built.digest, holders=(), progress=ignore)
        nursery.cancel_scope.cancel()
    return image


CONFIG = VmGuestConfig(vm_id="vm-aaaaaaaaaaaaaaaa", hostname="hello-1")


@pytest.mark.deep("guests")
async def test_hello_serves_its_page_and_keeps_its_disk(tmp_path: Path) -> None:
    """The guest also shuts down on request and boots again from the same disk."""
    image = await image_of(HELLO, tmp_path / "images")
    port = await free_port()
    with trio.fail_after(100):
        for turn in range(2):
            async with booted(tmp_path, image, CONFIG, port) as guest:
                await guest.until_ready()
                ready_s = guest.elapsed_s()
                page = await guest.fetch(port)
                print(f"boot {turn}: ready after {ready_s:.2f} s, page after {guest.elapsed_s():.2f} s")
                assert page.startswith(b"HTTP/1.")
                assert b"a cloud without a centre" in page
                await guest.meet()
                assert await guest.word() == "ready"
                start_s = guest.elapsed_s()
                await guest.shut_down()
                print(f"  down after {guest.elapsed_s() - start_s:.2f} s; {guest.log().count('reboot: Power down')} power down")


async def test_arguments_and_environment_are_never_interpreted_by_a_shell(tmp_path: Path) -> None:
    """Files also survive a restart."""
    context = tmp_path / "context"
    (context / "app").mkdir(parents=True)
    script = context / "app" / "serve"
    script.write_text(
        '#!/bin/sh\ncat /kept 2>/dev/null\necho "boot of $HOSTNAME" >>/kept\n'
        'for a; do printf "<%s>" "$a"; done >/app/args\nprintf "%s" "$ONE" >/app/one\nprintf "%s" "$TWO" >/app/two\n'
        "pwd >/app/pwd\n[ ! -e /owned ] || echo OWNED\nid -un ada >/app/ada\ntail -n 1 /etc/hosts >/app/hosts\n"
        "exec httpd -f -p 80 -h /app\n"
    )
    script.chmod(0o755)
    (context / "Formfile").write_text(
        "NAME nasty\nFROM busybox\nMEMORY 192\nCOPY app /app\nWORKDIR /srv/deep\nEXPOSE 80\n"
        "USER username:ada passwd:secret groups:sudo\n"
        "ENV ONE='$(touch /owned) `id` it\"s'\nENV --scope=service:nasty TWO=image\n"
        f"ENTRYPOINT {json.dumps(['/app/serve', *NASTY])}\n"
    )
    image = await image_of(context, tmp_path / "images")
    config = VmGuestConfig(
        vm_id="vm-aaaaaaaaaaaaaaaa",
        hostname="nasty-1",
        env={"TWO": "from the VM $(touch /owned)\nend", "not.an-identifier": "1"},
    )
    port = await free_port()
    with trio.fail_after(100):
        for _ in range(2):
            async with booted(tmp_path, image, config, port) as guest:
                await guest.until_ready()

                async def body(path: str, guest: Guest = guest) -> str:
                    return (await guest.fetch(port, path)).partition(b"\r\n\r\n")[2].decode()

                assert await body("/args") == "".join(f"<{a}>" for a in NASTY)
                assert await body("/one") == '$(touch /owned) `id` it"s'
                assert await body("/two") == "from the VM $(touch /owned)\nend"
                assert await body("/pwd") == "/srv/deep\n"
                assert await body("/ada") == "ada\n"
                assert await body("/hosts") == "10.0.2.15\tnasty-1\n"
                log = guest.log()
                await guest.shut_down()
        assert "[nasty] boot of nasty-1" in log, log
        assert "OWNED" not in log


@pytest.mark.deep("guests")
async def test_a_service_that_exits_is_reported_and_restarted(tmp_path: Path) -> None:
    # Without a port, the service would count as ready after 200 ms, which can pass on a busy machine.
    tmp_path.joinpath("Formfile").write_text(
        'NAME fails\nFROM busybox\nMEMORY 192\nEXPOSE 80\nENTRYPOINT ["sh", "-c", "exit 7"]\n'
    )
    image = await image_of(tmp_path, tmp_path / "images")
    with trio.fail_after(60):
        async with booted(tmp_path, image, CONFIG, await free_port()) as guest:
            assert await guest.word() == "starting", guest.log()
            assert await guest.word() == "failed the service ended with status 7", guest.log()
            assert await guest.word() == "failed the service ended with status 7", guest.log()
            await guest.meet()
            assert await guest.word() == "starting"
            await guest.shut_down()


@pytest.mark.deep("guests")
async def test_the_console_gives_a_shell_and_a_service_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    """The shell runs as root with the image's ENV. The kill comes after the grace period."""
    tmp_path.joinpath("Formfile").write_text(
        "NAME stubborn\nFROM busybox\nMEMORY 192\nENV COLOUR='deep blue'\n"
        "ENTRYPOINT sh -c 'trap : TERM; while :; do sleep 1; done'\n"
    )
    image = await image_of(tmp_path, tmp_path / "images")
    with trio.fail_after(60):
        async with booted(tmp_path, image, CONFIG, await free_port()) as guest:
            await guest.until_ready()
            await guest.type_line("", until="root@hello-1:~# ")
            await guest.type_line('echo "$(id -un) $COLOUR" $((6 * 7))', until="root deep blue 42")
            start_s = guest.elapsed_s()
            await guest.shut_down()
            assert guest.elapsed_s() - start_s > 9, "the service gets its whole stop timeout"


@pytest.mark.deep("guests")
async def test_a_guest_of_the_other_architecture_has_a_console_ssh_modules_and_a_power_button(tmp_path: Path) -> None:
    tmp_path.joinpath("Formfile").write_text(
        "NAME other\nFROM busybox\nMEMORY 192\nENV FORMATION_MODULES=1\n"
        "USER username:ada passwd:secret ssh_pwauth:yes lock_passwd:no\nENTRYPOINT sleep 1000\n"
    )
    image = await image_of(tmp_path, tmp_path / "images", OTHER)
    commands = {
        "uname -m": OTHER.machine,
        "nc -l -p 22 -e /run/formation/ssh/serve-ssh & until nc localhost 22 </dev/null; do :; done": "SSH-2.0-dropbear",
        "/run/formation/ssh/serve-sftp -Q requests": "posix-rename",
        "mount -t nfsd nfsd /mnt; lsmod": "\nnfsd  ",
        "ip link add wg0 type wireguard; ip link": "wg0: <POINTOPOINT",
        "modprobe -a cifs nfsv3 nfsv4 nft_compat ip6table_nat ip_set_hash_net gcm; echo status=$?": "status=0",
        "busybox --list-full | while read a; do [ -e /$a ] || echo $a; done | wc -l | sed s/^/missing=/": "missing=0",
    }
    with trio.fail_after(100):
        async with booted(tmp_path, image, CONFIG, await free_port()) as guest:
            await guest.until_ready()
            await guest.type_line("", until="# ")
            for command, expected in commands.items():
                await guest.type_line(command, until=expected)
            async with await trio.open_unix_socket(tmp_path / "monitor.sock") as monitor:
                await monitor.send_all(b"system_powerdown\n")
                assert await guest.word() == "stopping"
                assert await guest.process.wait() == 0
            assert "Power down" in guest.log()


@pytest.mark.deep("guests")
async def test_a_scratch_image_with_one_static_program_boots(tmp_path: Path) -> None:
    base = await trio.to_thread.run_sync(lambda: prepare_base(CACHE, report=print))
    entries = {entry.name: entry.data for entry in read_cpio(base.initramfs_path.read_bytes())}
    program = tmp_path / "busybox"
    program.write_bytes(entries["base/bin/busybox"])
    program.chmod(0o755)
    tmp_path.joinpath("Formfile").write_text(
        "NAME bare\nFROM scratch\nMEMORY 192\nCOPY busybox /busybox\nEXPOSE 80\nWORKDIR /srv\n"
        'ENTRYPOINT ["/busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]\n'
    )
    image = await image_of(tmp_path, tmp_path / "images")
    port = await free_port()
    with trio.fail_after(60):
        async with booted(tmp_path, image, CONFIG, port) as guest:
            await guest.until_ready()
            assert (await guest.fetch(port, "/hostname")).endswith(b"\r\n\r\nhello-1\n")
            assert b"404" in await guest.fetch(port, "/passwd")
            await guest.shut_down()


@pytest.mark.deep("guests")
async def test_an_image_without_entrypoint_is_ready_and_may_ask_for_a_password(tmp_path: Path) -> None:
    """With `disable_root`, the console shows a login prompt."""
    tmp_path.joinpath("Formfile").write_text(
        "NAME idle\nFROM busybox\nMEMORY 192\nUSER username:ada passwd:secret disable_root:yes\n"
    )
    image = await image_of(tmp_path, tmp_path / "images")
    with trio.fail_after(60):
        async with booted(tmp_path, image, CONFIG, await free_port()) as guest:
            await guest.until_ready()
            await guest.type_line("", until="login: ")
            await guest.type_line("ada", until="Password: ")
            await guest.type_line("secret", until="ada@hello-1:~$ ")
            await guest.shut_down()


@pytest.mark.deep("guests")
async def test_volumes_are_mounted_before_the_service_starts_and_grow_with_their_disks(tmp_path: Path) -> None:
    """Volumes are found by name and keep their data. The root file system grows too."""
    tmp_path.joinpath("Formfile").write_text(
        "NAME store\nFROM busybox\nMEMORY 192\nEXPOSE 80\n"
        "ENTRYPOINT sh -c 'date >>/var/lib/data/starts; exec httpd -f -p 80 -h /var/lib/data'\n"
    )
    image = await image_of(tmp_path, tmp_path / "images")
    volumes = (("inner", "/var/lib/data/inner", False), ("data", "/var/lib/data", False), ("fixed", "/fixed", True))
    config = VmGuestConfig(vm_id="vm-aaaaaaaaaaaaaaaa", hostname="store-1", volumes=volumes)
    port = await free_port()
    with trio.fail_after(150):
        for turn in (1, 2):
            async with booted(tmp_path, image, config, port, disk_gib=turn) as guest:
                await guest.until_ready()

                async def run(*arguments: str, guest: Guest = guest) -> tuple[int, str]:
                    status, output = await guest.agent.run(arguments, timeout_s=20)
                    return status, output.decode()

                assert (await guest.fetch(port, "/starts")).count(b"UTC") == turn
                assert (await run(AGENT_PROGRAM, "volumes", "grow")) == (0, "")
                for path in ("/run/formation/disk", "/var/lib/data", "/var/lib/data/inner"):
                    _, text = await run("stat", "-f", "-c", "%b %S", path)
                    blocks, size_bytes = map(int, text.split())
                    assert 0.9 * turn < blocks * size_bytes / (1 << 30) <= turn, (path, text)
                assert (await run("touch", "/fixed/x"))[0] == 1
                assert await run(AGENT_PROGRAM, "volumes", "remove", "inner") == (0, "")
                assert await run(AGENT_PROGRAM, "volumes", "remove", "inner") == (0, "")
                assert (await run("ls", "/var/lib/data/inner"))[1] == ""
                assert await run(AGENT_PROGRAM, "volumes", "add", "inner", "/var/lib/data/inner", "rw") == (0, "")
                assert (await run("ls", "/var/lib/data/inner"))[1] == ""
                assert " /var/lib/data/inner ext4 " in (await run("cat", "/proc/mounts"))[1]
                assert await run(AGENT_PROGRAM, "volumes", "add", "none", "/none", "rw") == (
                    1,
                    "volume none: its disk did not appear\n",
                )
                for check, status in ((HealthCheck(port=80), 0), (HealthCheck(port=81), 1)):
                    assert (await run(*check_program(check)))[0] == status
                for path, status in (("/starts", 0), ("/nothing", 1)):
                    assert (await run(*check_program(HealthCheck(port=80, path=path))))[0] == status
                await guest.shut_down()


async def test_the_service_does_not_start_if_a_volume_fails_to_mount(tmp_path: Path) -> None:
    """It would write to the root disk instead. The guest reports the cause."""
    tmp_path.joinpath("Formfile").write_text("NAME store\nFROM busybox\nMEMORY 192\nENTRYPOINT sleep 1000\n")
    image = await image_of(tmp_path, tmp_path / "images")
    config = VmGuestConfig(vm_id="vm-aaaaaaaaaaaaaaaa", hostname="store-1", volumes=(("data", "/data", False),))
    tmp_path.joinpath("data").write_bytes(b"no file system")
    with trio.fail_after(60):
        async with booted(tmp_path, image, config, await free_port()) as guest:
            assert await guest.word() == "starting"
            assert await guest.word() == "failed volume data: Invalid argument", guest.log()
            await guest.process.wait()
