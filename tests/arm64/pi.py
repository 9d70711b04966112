"""An emulated machine that resembles a Raspberry Pi 5: Cortex-A76 cores, a GICv2, 16K pages, and a real `/dev/kvm`.

Formation is installed from its wheel. The machine runs sshd, and starts the node at boot once it has joined a cluster.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from pathlib import Path

from formation.core.linux.architecture import ARM64
from formation.core.units import GIB
from formation.pack.fs.cpio import with_parents, write_cpio
from tests.arm64.system import PYTHON_PACKAGES, compile_python, pip_install
from tests.kvm.outer import ROOT, initramfs_entries

ADDRESS = "192.168.77.5"
TAP = "pi0"
MEMORY_MIB = 4096
DISK_SIZE_BYTES = 32 * GIB
# Reached only on failure.
BOOT_TIMEOUT_S = 600.0
COMMAND_TIMEOUT_S = 1800.0
NODE_LOG = "/var/log/formation.log"
_INIT = f"""\
#!/outer/busybox sh
set -e
/outer/busybox mkdir -p /bin /proc /new
/outer/busybox --install -s /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
echo /outer/modprobe >/proc/sys/kernel/modprobe
/outer/modprobe -a virtio_blk virtio_net virtio_rng crc32c_generic ext4 tun bridge loop
mount -t ext4 /dev/vda /new
cd /new
mkdir -p outer mnt
mount --bind /outer outer
mount -t proc proc proc
mount -t sysfs sys sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount -t devtmpfs dev dev
mkdir -p dev/pts dev/shm run/sshd
mount -t devpts devpts dev/pts
mount -t tmpfs shm dev/shm
ln -s /proc/self/fd dev/fd
chgrp 100 dev/kvm && chmod 660 dev/kvm && chmod 666 dev/net/tun
hostname pi
ip link set lo up
ip link set eth0 up
ip address add {ADDRESS}/24 dev eth0
ip route add default via 192.168.77.1
mount --move . /
exec chroot . /outer/busybox sh /outer/main
"""
_MAIN = """\
export PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root LC_ALL=C.UTF-8
[ -e /etc/ld.so.cache ] || { ldconfig && sync; }
[ ! -e /etc/formation/network.toml ] || start-node
/usr/sbin/sshd -D -e -f /dev/null -h /root/.ssh/key
"""
_PROGRAMS = {
    "start-node": f"#!/bin/sh\nsetsid formation node >>{NODE_LOG} 2>&1 </dev/null &\n",
    "formation": """\
#!/usr/bin/python3
import sys

from formation.cli.main import main

if sys.argv[1:] == ["node"]:
    from formation.vmm.hypervisor import detect

    # The deadline assumes hardware, on which a guest boots in a second.
    detect.READY_DEADLINE_S["kvm"] = 600.0
main()
""",
}


class Pi:
    """The machine, whose files are in a directory on the file system of `system`."""

    def __init__(self, system: Path, directory: Path, *, logs: Path) -> None:
        self._system, self._directory, self._logs = system, directory, logs
        self._qemu: subprocess.Popen[bytes] | None = None
        self.ssh_config = directory / "ssh_config"

    def install(self, files: dict[str, Path]) -> None:
        """Make the disk, with these further files and directories. Needs the package index."""
        root = self._directory / "root"
        subprocess.run(("cp", "-al", self._system / "root", root), check=True)
        shutil.rmtree(root / PYTHON_PACKAGES / "bin")
        pip_install(ROOT, into=root / PYTHON_PACKAGES)
        compile_python(root / PYTHON_PACKAGES / "formation", root=root)
        (root / "usr/local/bin").mkdir(exist_ok=True)
        for name, text in _PROGRAMS.items():
            (root / "usr/local/bin" / name).write_text(text)
            (root / "usr/local/bin" / name).chmod(0o755)
        for place, source in files.items():
            (root / place).parent.mkdir(parents=True, exist_ok=True)
            subprocess.run(("cp", "-a", source, root / place), check=True)
        self._add_key(root / "root/.ssh")
        with (self._directory / "disk").open("wb") as disk:
            disk.truncate(DISK_SIZE_BYTES)
        options = ("-qF", "-t", "ext4", "-E", "lazy_itable_init=1,assume_storage_prezeroed=1", "-d", root)
        subprocess.run(("mke2fs", *options, self._directory / "disk"), check=True)
        shutil.rmtree(root)
        entries = initramfs_entries(self._system, {"init": _INIT, "outer/main": _MAIN})
        (self._directory / "initramfs").write_bytes(write_cpio(with_parents(entries)))

    def _add_key(self, inside: Path) -> None:
        """One key serves as the machine's and the user's."""
        key = self._directory / "key"
        subprocess.run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key), check=True)
        public = key.with_suffix(".pub").read_text()
        inside.mkdir(mode=0o700)
        shutil.copy(key, inside)
        (inside / "authorized_keys").write_text(public)
        (self._directory / "known_hosts").write_text(f"{ADDRESS} {public}")
        settings = {"Hostname": ADDRESS, "User": "root", "BatchMode": "yes", "KexAlgorithms": "curve25519-sha256"}
        settings |= {"IdentityFile": f'"{key}"', "UserKnownHostsFile": f'"{self._directory / "known_hosts"}"'}
        self.ssh_config.write_text("Host pi\n" + "".join(f"  {name} {value}\n" for name, value in settings.items()))

    def power_on(self) -> None:
        """Boot on the tap device `TAP`, and wait for sshd."""
        disk = str(self._directory / "disk").replace(",", ",,")
        arguments = (
            # However this process ends, the kernel kills QEMU.
            *("setpriv", "--pdeathsig", "KILL", ARM64.qemu_program, "-nodefaults", "-no-user-config", "-no-reboot"),
            *("-machine", "virt,gic-version=2,virtualization=on", "-cpu", "cortex-a76", "-smp", "2", "-m", str(MEMORY_MIB)),
            *("-accel", "tcg,thread=multi,tb-size=1024", "-display", "none", "-serial", "stdio"),
            *("-kernel", self._system / "vmlinuz", "-initrd", self._directory / "initramfs"),
            # QEMU keeps translated code by its address, so random addresses would make each new process slow.
            *("-append", f"console={ARM64.console} loglevel=5 panic=-1 mitigations=off norandmaps"),
            *("-drive", f"file={disk},format=raw,if=virtio,cache=unsafe", "-device", "virtio-rng-pci"),
            *("-netdev", f"tap,id=lan,ifname={TAP},script=no", "-device", "virtio-net-pci,netdev=lan,romfile="),
        )
        with (self._logs / "pi-console.log").open("ab") as log:
            self._qemu = subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        deadline_s = time.monotonic() + BOOT_TIMEOUT_S
        while self._ssh("true").returncode:
            assert self.is_on, "the emulated machine ended; see pi-console.log"
            assert time.monotonic() < deadline_s, f"the emulated machine did not boot within {BOOT_TIMEOUT_S:.0f} s"
            time.sleep(2)

    @property
    def is_on(self) -> bool:
        return self._qemu is not None and self._qemu.poll() is None

    def cut_power(self) -> None:
        """End the machine at once. What its kernel had not written to the disk is lost."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()

    def run(self, script: str) -> str:
        """Run a script as root, which must succeed, and return its output."""
        done = self._ssh(f"set -e\n{script}")
        assert done.returncode == 0, f"on the Pi, `{script}` exited with {done.returncode}:\n{done.stdout[-3000:]}"
        return done.stdout.strip()

    def follow(self, script: str) -> int:
        """Run a script with this process's output, and return its exit status."""
        return subprocess.run(("ssh", "-nF", self.ssh_config, "pi", script), check=False).returncode

    def _ssh(self, script: str) -> subprocess.CompletedProcess[str]:
        command = ("ssh", "-nF", os.fspath(self.ssh_config), "pi", script)
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "errors": "replace"}
        return subprocess.run(command, **options, timeout=COMMAND_TIMEOUT_S, check=False)
