"""An emulated machine with a real `/dev/kvm`, for hosts on which KVM does not work.

QEMU emulates AMD-V, so Linux can load `kvm_amd` and run guests with it. That needs QEMU 10 and Linux 6.12, which are unpacked
from Debian 13 into a cache. Everything else is the host's: its programs, Python and this checkout, shared read-only over 9p.
The machine has no network. It runs one command, prints that command's output, and powers off.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from formation.core.units import GIB
from formation.pack.base.apt import DebianSuite, read_simulation
from formation.pack.fs.cpio import CpioEntry, character_device, regular_file, with_parents, write_cpio

ROOT = Path(__file__).parents[2]
# Two nodes, a few guests of 192 MiB, and the page cache for the shared directories.
MEMORY_MIB = 3072
DISK_SIZE_BYTES = 16 * GIB
# The machine reports every five seconds that it is alive.
SILENCE_MAX_S = 180.0
_APT_TIMEOUT_S = 600
_HEARTBEAT = "outer: alive"
# It may arrive in the middle of one of the command's lines.
_HEARTBEAT_LINE = re.compile(rf"{_HEARTBEAT}\r*\n".encode())
_EXIT = "outer: exit "
# Increment this when `prepare` should give different output.
_CACHE_VERSION = 2
# For KVM, this machine's devices and file systems, and a node's networks. The drivers of real hardware are left out.
_MODULES = (
    *("arch/*", "crypto/*", "lib/*", "net/*", "virt/*", "fs/9p/*", "fs/ext4/*", "fs/jbd2/*", "fs/mbcache*", "fs/netfs/*"),
    *("drivers/block/virtio_blk*", "drivers/crypto/ccp/*", "drivers/net/tun*", "drivers/net/veth*", "drivers/net/wireguard/*"),
    *("drivers/char/hw_random/*", "drivers/net/net_failover*", "drivers/net/virtio_net*", "drivers/virtio/*", "fs/erofs/*"),
    *("fs/overlayfs/*", "drivers/block/loop*"),
)
_MODPROBE = '#!/outer/busybox sh\nexec /outer/busybox chroot /outer /busybox modprobe "$@"\n'
# The root is a disk, because the sandbox of a VM cannot pivot away from an initramfs.
_INIT = """\
#!/outer/busybox sh
set -e
/outer/busybox mkdir -p /bin /proc /new
/outer/busybox --install -s /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
echo /outer/modprobe >/proc/sys/kernel/modprobe
/outer/modprobe -a kvm_amd virtio_blk crc32c_generic ext4 9pnet_virtio 9p tun bridge loop
mount -t ext4 /dev/vda /new
cd /new
mkdir -p dev proc sys run tmp root var/tmp outer
chmod 1777 tmp var/tmp
for name in bin sbin lib lib64; do ln -s usr/$name $name; done
mount --bind /outer outer
mount -t proc proc proc
mount -t sysfs sys sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t devtmpfs dev dev
mkdir dev/pts dev/shm
mount -t devpts devpts dev/pts
mount -t tmpfs shm dev/shm
ln -s /proc/self/fd dev/fd
share() {{ mkdir -p ".$3" && mount -t 9p -o "trans=virtio,msize=512000,$2" "$1" ".$3"; }}
{shares}
ip link set lo up
exec >/dev/hvc0 2>&1 </dev/null
mount --move . /
exec chroot . /outer/busybox sh /outer/main
"""
# No guest may run on CPU 0. Whenever any emulated CPU restores its FPU state, QEMU's `cpu_clear_ignne` rewrites a word of CPU 0
# without a lock. That word also says whether nested paging is on, so a lost update resets the guest or the whole machine.
_MAIN = """\
while :; do echo '{heartbeat}'; /outer/busybox sleep 5; done &
cd {root} && /outer/busybox taskset -c 1,2 /outer/busybox env -i {command}
echo "{exit}$?"
/outer/busybox sleep 1
/outer/busybox poweroff -f
"""


class OuterFailed(Exception):  # noqa: N818
    """The machine froze or crashed before its command ended, which says nothing about Formation."""


def prepare(cache_dir: Path) -> Path:
    """Return the directory with QEMU, the kernel and its modules. The first call downloads about 150 MB."""
    tree = cache_dir / f"kvm-outer-{_CACHE_VERSION}"
    if tree.exists():
        return tree
    suite = DebianSuite(cache_dir, "trixie")
    suite.refresh(print)
    kernel = [one for one in with_dependencies(suite, "linux-image-amd64") if one[0].startswith("linux-image-6")]
    (kernel_file,) = suite.fetch(kernel, print)
    files = suite.fetch(with_dependencies(suite, "qemu-system-x86", "busybox-static"), print)
    with tempfile.TemporaryDirectory(dir=cache_dir, prefix="kvm-unpacking-") as name:
        unpacked = Path(name) / "tree"
        for file in files:
            subprocess.run(("dpkg-deb", "-x", file, unpacked), check=True)
        unpack_kernel(kernel_file, unpacked, busybox=unpacked / "usr/bin/busybox")
        unpacked.rename(tree)
    return tree


def with_dependencies(suite: DebianSuite, *names: str) -> tuple[tuple[str, str], ...]:
    return read_simulation(suite._apt("install", "-s", "--no-install-recommends", *names, timeout_s=_APT_TIMEOUT_S))


def unpack_kernel(package: Path, tree: Path, *, busybox: Path) -> None:
    """Create `vmlinuz`, and `outer` with the tree's busybox and the modules. `busybox` is one that runs on this host."""
    whole, outer = tree.with_name("kernel"), tree / "outer"
    subprocess.run(("dpkg-deb", "-x", package, whole), check=True)
    next(whole.glob("boot/vmlinuz-*")).rename(tree / "vmlinuz")
    (modules,) = whole.glob("usr/lib/modules/*")
    kept = outer / "lib" / "modules" / modules.name
    for path in {path for pattern in _MODULES for path in modules.glob(f"kernel/{pattern}")}:
        os.renames(path, kept / path.relative_to(modules))
    shutil.copy(tree / "usr/bin/busybox", outer)
    subprocess.run((busybox, "depmod", "-b", outer, modules.name), check=True)


def run_inside(
    tree: Path,
    command: Sequence[str],
    *,
    env: Mapping[str, str],
    readable: Iterable[Path],
    writable: Path,
    timeout_s: float,
    report: Callable[[str], None],
) -> int:
    """Boot the machine, run the command as root in the checkout, and return its exit status.

    Args:
      tree: the result of `prepare`.
      readable: further directories of the host to share. Every directory has the same path inside.
      writable: the only directory in which the command can write to the host. It also gets the kernel's log.
      report: receives each line of the command's output.

    Raises:
      OuterFailed: the machine ended, fell silent or exceeded `timeout_s` first.
    """
    system = (Path("/usr"), Path("/etc"), Path(sys.base_prefix), Path(sys.prefix), ROOT)
    shares = [(path, True) for path in _outermost((*system, *readable))] + [(writable, False)]
    with tempfile.TemporaryFile() as initramfs, tempfile.TemporaryFile() as disk:
        initramfs.write(write_cpio(with_parents(_entries(tree, shares, [*(f"{k}={v}" for k, v in env.items()), *command]))))
        initramfs.flush()
        disk.truncate(DISK_SIZE_BYTES)
        files = (initramfs.fileno(), disk.fileno())
        subprocess.run(("mke2fs", "-qF", "-t", "ext4", "-O", "^has_journal", f"/dev/fd/{files[1]}"), pass_fds=files, check=True)
        arguments = _qemu(tree, shares, initramfs=f"/dev/fd/{files[0]}", disk=f"/dev/fd/{files[1]}", log=writable / "outer.log")
        with subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, pass_fds=files) as qemu:
            try:
                return follow(qemu.stdout.fileno(), timeout_s=timeout_s, report=report)
            finally:
                qemu.kill()


def follow(output_fd: int, *, timeout_s: float, report: Callable[[str], None]) -> int:
    """Report the machine's output until it gives the command's exit status. Raises `OuterFailed` if it never does."""
    deadline_s = time.monotonic() + timeout_s
    rest = b""
    while time.monotonic() < deadline_s:
        if not select.select([output_fd], [], [], SILENCE_MAX_S)[0]:
            raise OuterFailed(f"the emulated machine was silent for {SILENCE_MAX_S:.0f} s")
        if not (data := os.read(output_fd, 65536)):
            raise OuterFailed("the emulated machine ended early")
        *lines, rest = _HEARTBEAT_LINE.sub(b"", rest + data).split(b"\n")
        for line in (raw.decode(errors="replace").rstrip("\r") for raw in lines):
            if line.startswith(_EXIT):
                return int(line.removeprefix(_EXIT))
            report(line)
    raise OuterFailed(f"the emulated machine did not finish within {timeout_s:.0f} s")


def _outermost(paths: Iterable[Path]) -> list[Path]:
    unique = set(paths)
    return sorted(path for path in unique if not unique.intersection(path.parents))


def _entries(tree: Path, shares: Sequence[tuple[Path, bool]], command: Sequence[str]) -> list[CpioEntry]:
    mounts = (
        f"share share{index} {'ro,cache=loose' if is_read_only else 'rw'} {shlex.quote(str(path))}"
        for index, (path, is_read_only) in enumerate(shares)
    )
    main = _MAIN.format(heartbeat=_HEARTBEAT, exit=_EXIT, root=shlex.quote(str(ROOT)), command=shlex.join(command))
    scripts = {"init": _INIT.format(shares="\n".join(mounts)), "outer/main": main}
    return initramfs_entries(tree, scripts)


def initramfs_entries(tree: Path, scripts: Mapping[str, str]) -> list[CpioEntry]:
    """Return these scripts, and what `unpack_kernel` has put into `outer`."""
    files = {str(path.relative_to(tree)): path.read_bytes() for path in (tree / "outer").rglob("*") if path.is_file()}
    files |= {name: text.encode() for name, text in {**scripts, "outer/modprobe": _MODPROBE}.items()}
    return [character_device("dev/console", 5, 1), *(regular_file(name, data, 0o755) for name, data in files.items())]


def _qemu(tree: Path, shares: Sequence[tuple[Path, bool]], *, initramfs: str, disk: str, log: Path) -> list[str | Path]:
    def escaped(path: Path) -> str:
        return str(path).replace(",", ",,")

    libraries = tree / "usr/lib/x86_64-linux-gnu"
    arguments: list[str | Path] = [
        # However this process ends, the kernel kills QEMU.
        *("setpriv", "--pdeathsig", "KILL", "env", f"QEMU_MODULE_DIR={libraries}/qemu"),
        *(libraries / "ld-linux-x86-64.so.2", "--library-path", libraries, tree / "usr/bin/qemu-system-x86_64"),
        *("-L", tree / "usr/share/qemu", "-L", tree / "usr/share/seabios", "-nodefaults", "-no-user-config", "-no-reboot"),
        *("-machine", "q35", "-accel", "tcg,thread=multi,tb-size=512", "-cpu", "EPYC,+svm,+npt,check=off", "-smp", "3"),
        *("-m", str(MEMORY_MIB), "-display", "none", "-serial", f"file:{log}", "-device", "virtio-rng-pci"),
        *("-kernel", tree / "vmlinuz", "-initrd", initramfs, "-append", "console=ttyS0 loglevel=5 panic=-1 mitigations=off"),
        *("-drive", f"file={disk},format=raw,if=virtio,cache=unsafe"),
        *("-chardev", "stdio,id=output,signal=off", "-device", "virtio-serial-pci", "-device", "virtconsole,chardev=output"),
    ]
    for index, (path, is_read_only) in enumerate(shares):
        options = f"mount_tag=share{index},security_model=none,multidevs=remap,readonly={'on' if is_read_only else 'off'}"
        arguments += ("-virtfs", f"local,path={escaped(path)},{options}")
    return arguments
