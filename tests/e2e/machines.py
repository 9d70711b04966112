"""Simulated machines for running the documentation's shell blocks.

Each is a shell with its own processes, home, /etc and node directories. They share the caller's network, unless they are on
a `lan`. All processes of a machine, guests included, end with its first process.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from formation.supervision import FAULT_FILE_VARIABLE

# Directories that are private to each machine, and where they are mounted.
_OWN = {"data": "/var/lib/formation", "run": "/run/formation", "etc": "/etc"}
_NAMESPACES = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
# The slowest block builds an image and boots a guest on shared cores.
BLOCK_TIMEOUT_S = 240
_GUEST_CGROUP = re.compile(r"^0::/(formation\.slice/.*)/vm$", re.MULTILINE)
_INSTALL = re.compile(r"^formation node install(?= *(#|$))")
_POLL_S = 0.05
_TAIL_LENGTH = 6000
# Emulates `scp NAME:/etc/FILE HERE` between the machines of one lab.
_SCP = '#!/bin/sh\nexec cp "{lab}/${{1%%:*}}${{1#*:}}" "$2"\n'
_SUDO = '#!/bin/sh\nexec "$@"\n'


class Machine:
    """A simulated machine with one shell that runs blocks in sequence.

    Args:
      is_separate: it also has its own hostname, /run and name of the data directory.
    """

    def __init__(self, lab: Path, name: str, *, netns: str = "", is_separate: bool = False) -> None:
        self.home = lab / name / "home"
        self._output = lab / name / "output"
        for folder in (self.home, *(lab / name / own for own in _OWN)):
            folder.mkdir(parents=True, mode=0o755)
        # Copy /etc, because tools replace files there, and a bind-mounted file cannot be replaced.
        shutil.copytree("/etc", lab / name / "etc", symlinks=True, dirs_exist_ok=True)
        shutil.rmtree(lab / name / "etc" / "formation", ignore_errors=True)
        for place in _OWN.values():
            Path(place).mkdir(parents=True, exist_ok=True, mode=0o700)
        set_up = " && ".join(f"mount --bind {lab / name / own} {place}" for own, place in _OWN.items())
        if is_separate:
            (lab / name / "etc/hosts").write_text(f"127.0.0.1 localhost {name}\n")
            set_up = f"hostname {name} && mount -t tmpfs -o mode=755 run /run && mkdir /run/formation && {set_up}"
        path = f"{lab / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin"
        kept = {
            key: value
            for key, value in os.environ.items()
            if key == FAULT_FILE_VARIABLE or not key.startswith(("FORMATION_", "XDG_"))
        }
        # All machines share one tree of cgroups, in which a guest is named after its directory.
        kept |= {"FORMATION_DATA": f"{_OWN['data']}/{name}"} if is_separate else {}
        with self._output.open("wb") as output:
            self._shell = subprocess.Popen(
                [
                    *(["nsenter", f"--net=/run/netns/{netns}"] if netns else []),
                    *_NAMESPACES,
                    *["--uts"] * is_separate,
                    "sh",
                    "-c",
                    f"{set_up} && exec bash --noprofile --norc",
                ],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=self.home,
                env=kept | {"HOME": str(self.home), "PATH": path},
                start_new_session=True,
            )
        self._count = 0

    def type(self, lines: Sequence[str]) -> str:
        """Run a block and return its output. These machines have no systemd, so they run the node as the README says for such.

        Raises:
          AssertionError: a line failed or the block timed out. The message includes the output.
        """
        assert self._shell.stdin is not None
        self._count += 1
        block, done = self._output.with_name(f"block{self._count}"), self._output.with_name(f"done{self._count}")
        lines = [_INSTALL.sub("formation node &", line) for line in lines]
        block.write_text("\n".join(("set -e -o pipefail", *lines, "")))
        start = self._output.stat().st_size
        self._shell.stdin.write(f". {block} </dev/null; touch {done}\n".encode())
        self._shell.stdin.flush()
        deadline = time.monotonic() + BLOCK_TIMEOUT_S
        while not done.exists():
            has_ended = self._shell.poll() is not None
            if has_ended or time.monotonic() > deadline:
                why = "failed" if has_ended else f"took more than {BLOCK_TIMEOUT_S} s"
                raise AssertionError("\n".join((f"this {why}:", *lines, "---", self._printed(start)[-_TAIL_LENGTH:])))
            time.sleep(_POLL_S)
        return self._printed(start)

    def close(self) -> None:
        """Stop the nodes first, so that they remove their kernel objects, then everything else."""
        if self._shell.poll() is None:
            assert self._shell.stdin is not None
            self._shell.stdin.write(b"set +e; pkill -TERM -x formation; wait; exit\n")
            self._shell.stdin.close()
            try:
                self._shell.wait(15)
            except subprocess.TimeoutExpired:
                self._shell.kill()
        self._shell.wait()

    def cut_power(self) -> None:
        """Kill all of the machine's processes at once, and remove the cgroups of its guests."""
        if self._shell.poll() is not None:
            return
        processes, groups = Path(f"/proc/{self._shell.pid}/root/proc"), set()
        for path in processes.glob("[0-9]*/cgroup"):
            with suppress(OSError):
                groups.update(_GUEST_CGROUP.findall(path.read_text()))
        self._shell.kill()
        self._shell.communicate()
        deadline = time.monotonic() + BLOCK_TIMEOUT_S
        for group in (Path(root, name) for root in ("/sys/fs/cgroup", "/sys/fs/cgroup/unified") for name in groups):
            for directory in (group / "vm", group):
                # A cgroup is busy until its processes have exited.
                while directory.exists() and time.monotonic() < deadline:
                    with suppress(OSError):
                        directory.rmdir()
                    time.sleep(_POLL_S)

    def _printed(self, start: int) -> str:
        with self._output.open("rb") as output:
            output.seek(start)
            return output.read().decode(errors="replace")


@contextmanager
def machines(lab: Path, *names: str, spaces: Mapping[str, str] | None = None) -> Iterator[dict[str, Machine]]:
    """Yield machines by name. `lab` is an empty directory, and `spaces` names their network namespaces."""
    (lab / "bin").mkdir()
    for tool, text in (("scp", _SCP.format(lab=lab)), ("sudo", _SUDO)):
        (lab / "bin" / tool).write_text(text)
        (lab / "bin" / tool).chmod(0o755)
    made: dict[str, Machine] = {}
    try:
        for name in names:
            made[name] = Machine(lab, name, netns=spaces[name] if spaces else "")
        yield made
    finally:
        for machine in made.values():
            machine.close()
        shutil.rmtree(lab, ignore_errors=True)


@contextmanager
def lan(*names: str) -> Iterator[dict[str, str]]:
    """Yield a network namespace for each name, from 192.168.77.11 on. The caller's namespace is their router."""
    bridge, forwarding = f"lan{os.getpid()}", Path("/proc/sys/net/ipv4/ip_forward")
    spaces = {name: f"{bridge}-{name}" for name in names}

    def run(script: str) -> None:
        subprocess.run(["sh", "-ec", script], check=True)

    with ExitStack() as stack:
        run(f"ip link add {bridge} up type bridge; ip address add 192.168.77.1/24 dev {bridge}")
        stack.callback(run, f"ip link delete {bridge}")
        rule = f"iifname {bridge} oifname != {bridge} ip daddr != {{ 192.168.77.0/24, 224.0.0.0/4 }} masquerade"
        run(f"nft 'table ip {bridge} {{ chain out {{ type nat hook postrouting priority srcnat; {rule}; }}; }}'")
        stack.callback(run, f"nft delete table ip {bridge}")
        stack.callback(forwarding.write_text, forwarding.read_text())
        forwarding.write_text("1")
        for number, space in enumerate(spaces.values(), 11):
            run(f"ip netns add {space}")
            stack.callback(run, f"ip netns delete {space}")
            run(
                f"ip link add {bridge}p{number} up master {bridge} type veth peer name eth0 netns {space};"
                f"ip -n {space} link set lo up; ip -n {space} link set eth0 up;"
                f"ip -n {space} address add 192.168.77.{number}/24 dev eth0; ip -n {space} route add default via 192.168.77.1"
            )
        yield spaces
