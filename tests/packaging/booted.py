"""Boots a Debian directory tree like a machine: with systemd as PID 1, in its own namespaces and cgroup.

systemd-nspawn is not used, because it drops capabilities and system calls itself, so a unit's restrictions could not be
distinguished from the container's. Source: systemd, "Container Interface".
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.e2e.conftest import wait_for

# The slowest step installs QEMU and a compiler.
BLOCK_TIMEOUT_S = 900
# For steps that take seconds on an idle machine.
_WAIT_S = 300
# The machine inherits nothing from this process's environment.
ENVIRONMENT = {
    "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "DEBIAN_FRONTEND": "noninteractive",
    "LC_ALL": "C.UTF-8",
}
# Recommended packages are installed by name, because their own recommendations add a gigabyte of desktop software.
_APT = 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";\n'
_NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc")
_BOOT = """
mount --bind "$0" "$0" && cd "$0"
mount -t proc proc proc
# The kernel's settings are the real machine's. A user namespace gets a /proc only where one is whole.
for shared in fs kernel vm; do mount --bind -o ro proc/sys/$shared proc/sys/$shared; done
mount -t proc proc mnt
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev
cp -a --parents /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/net/tun /dev/fuse /dev/loop-control .
for number in $(seq 0 255); do mknod -m 600 dev/loop$number b 7 $number; done
mkdir dev/pts && mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts && ln -s pts/ptmx dev/ptmx
# The way out is for apt: a node's calls for neighbours stay here.
nft 'table inet lab { chain out { type filter hook output priority 0; oifname tap0 udp dport != 53 drop; }; }'
echo nameserver 10.0.2.3 > etc/resolv.conf
# A timer may take apt's lock at any moment; formats of programs are the real machine's, too.
for unit in timers.target systemd-binfmt.service proc-sys-fs-binfmt_misc.automount; do
    ln -sf /dev/null etc/systemd/system/$unit
done
pivot_root . media && umount --lazy /media && mount --make-rshared /
exec env container=other /lib/systemd/systemd --unit=multi-user.target
"""


class Booted:
    """A running Debian machine.

    Args:
      power: closing this stack powers the machine off.
    """

    def __init__(self, root: Path, power: ExitStack) -> None:
        mounts = subprocess.check_output(("findmnt", "--types=cgroup2", "--noheadings", "--output=TARGET"), text=True)
        self._group = Path(mounts.split()[0]) / f"formation-debian-{os.getpid()}"
        self._root = root
        self._power = power
        self._boot()

    def reboot(self) -> None:
        """Shut the machine down cleanly and boot it again."""
        self._run("systemctl poweroff")
        self._first.wait(_WAIT_S)
        self._power.close()
        self._boot()

    def cut_power(self) -> None:
        """Kill all of the machine's processes at once, and boot it again."""
        self._power.close()
        self._boot()

    def type(self, *lines: str) -> str:
        """Run the lines in a root shell and return their output. Each must succeed."""
        done = self._run(*lines)
        assert done.returncode == 0, "\n".join((*lines, done.stdout[-6000:], self._run("journalctl -n 60").stdout))
        return done.stdout

    def wait_until(self, line: str) -> None:
        """Repeat the command until it succeeds."""
        wait_for(lambda: self._run(line).returncode == 0, what=line, timeout_s=_WAIT_S)

    def _boot(self) -> None:
        group, stack = self._group, self._power
        group.mkdir()
        stack.callback(_remove, group)
        # The parent stays outside the cgroup, because a cgroup that contains a process cannot delegate controllers.
        inner = _in_group(group, "unshare", "--cgroup", "sh", "-ec", _BOOT, str(self._root))
        boot = ("unshare", *_NAMESPACES, "--fork", "--kill-child", *inner)
        self._first = stack.enter_context(
            subprocess.Popen(boot, env=ENVIRONMENT, stdin=subprocess.DEVNULL, start_new_session=True)
        )
        stack.callback(self._first.kill)
        wait_for((group / "system.slice").exists, what="systemd starts", timeout_s=_WAIT_S)
        self._pid = int(subprocess.check_output(("pgrep", "--parent", str(self._first.pid))))
        way_out = ("slirp4netns", "--configure", "--mtu=65520", "--disable-host-loopback", str(self._pid), "tap0")
        stack.callback(stack.enter_context(subprocess.Popen(way_out)).kill)
        self.wait_until("systemctl is-active multi-user.target && grep -P '^tap0\\t0{8}' /proc/net/route")

    def _run(self, *lines: str) -> subprocess.CompletedProcess[str]:
        # `bash -e` ignores the failure of a line that begins with `!`.
        lines = tuple(f"{line} || exit" if line.startswith("! ") else line for line in lines)
        shell = ("bash", "-e", "-o", "pipefail", "-c", "\n".join(("cd", *lines)))
        return subprocess.run(
            _in_group(self._group / "init.scope", "nsenter", f"--target={self._pid}", *_NAMESPACES, "--cgroup", *shell),
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=BLOCK_TIMEOUT_S,
        )


def unpack_debian(base: Path, root: Path, packages: Iterable[str]) -> Path:
    """Make a bootable tree with these packages in `root`, and return that."""
    root.mkdir()
    subprocess.run(("tar", "-xf", base, "-C", root), check=True)
    (root / "etc/apt/apt.conf.d/unattended").write_text(_APT)
    install = f"apt-get -qq update && apt-get -qq install systemd dbus {' '.join(packages)}"
    enter = 'mount -t proc proc "$0/proc" && exec chroot "$0" "$@"'
    inside = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", enter, root)
    subprocess.run((*inside, "sh", "-c", install), env=ENVIRONMENT, check=True, timeout=BLOCK_TIMEOUT_S)
    # The build that `bootstrap` installed, because this kernel may lack WireGuard.
    shutil.copy(shutil.which("wireguard-go") or "wireguard-go", root / "usr/local/bin")
    return root


@contextmanager
def booted(root: Path) -> Iterator[Booted]:
    """Boot the machine, and cut its power when the block ends."""
    with ExitStack() as power:
        yield Booted(root, power)


def _in_group(group: Path, *command: str) -> tuple[str, ...]:
    return ("sh", "-c", 'echo 0 > "$0/cgroup.procs" && exec "$@"', str(group), *command)


def _remove(group: Path) -> None:
    wait_for(lambda: "populated 0" in (group / "cgroup.events").read_text(), what="its processes end")
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)
