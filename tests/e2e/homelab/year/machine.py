"""A machine that can be switched off: it has its own disk, and each boot has new processes, mounts and network state."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import struct
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from formation.api.node import GET_STATUS
from formation.core.linux.syscalls import CLONE_NEWNET, call
from tests.e2e.conftest import PROGRAM, wait_for
from tests.e2e.homelab.lan import TIMEOUT_S, Lan, Node
from tests.e2e.homelab.year.disk import Disk
from tests.runner.network import PRIVATE_DIRECTORIES, RESOLVER

# As in the node's systemd unit.
STOP_TIMEOUT_S = 20
COMMAND_TIMEOUT_S = 1200
_GUEST_CGROUP = re.compile(r"^0::/(formation\.slice/[^/\n]+)", re.MULTILINE)
_NAMESPACES = ("unshare", "--mount", "--propagation=slave", "--pid", "--fork", "--kill-child", "--mount-proc")
# The first process of a boot, which then reaps the orphans.
_INIT = f"""
    for directory in {" ".join(PRIVATE_DIRECTORIES)}; do mkdir -p $directory; mount -t tmpfs -o mode=755 run $directory; done
    echo nameserver {RESOLVER} >{PRIVATE_DIRECTORIES[-1]}/.resolv.conf
    mount --bind {PRIVATE_DIRECTORIES[-1]}/.resolv.conf /etc/resolv.conf
    ip link set lo up
    echo ready
    while :; do sleep 86400 & wait; done
"""


class Machine(Node):
    """Its commands run in its namespaces, so they die with it. Several threads can run them at once."""

    def __init__(self, lan: Lan, name: str, address: str) -> None:
        super().__init__(lan, name, address)
        self.disk = Disk(lan.directory / f"{name}.img", lan.directory / f"{name}-disk")
        lan.stack.callback(self.disk.destroy)
        self.disk.hold(self.directory)
        self.installation = self.directory / "installation"
        self.env |= {"FORMATION_INSTALLATION": str(self.installation), "FORMATION_CLOUD_HYPERVISOR": "/nonexistent"}
        self._outside = self.enter
        self._init_pid = 0
        self._start_init()
        lan.stack.callback(self._end_processes)

    @property
    def program(self) -> tuple[str, ...]:
        """The command of the current version."""
        return (str(self.installation / "formation"),) if (self.installation / "current").exists() else PROGRAM

    def formation(self, *arguments, cwd: Path | None = None, status: int | None = 0, timeout_s: float = COMMAND_TIMEOUT_S):
        command = (*self.enter, *self.program, *arguments)
        streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "errors": "replace"}
        done = subprocess.run(command, cwd=cwd or self.directory, env=self.env, timeout=timeout_s, check=False, **streams)
        if "json" not in arguments or done.returncode:
            line = f"{time.strftime('%X')} {self.name}$ formation {shlex.join(map(str, arguments))}"
            print(f"{line}\n{done.stderr}{done.stdout}(status {done.returncode})", flush=True)
        assert status in (None, done.returncode), f"{arguments}\n{done.stdout}{done.stderr}"
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def start_node(self) -> None:
        self.process = self.start(f"cd /; exec {shlex.join(self.program)} node --config {self.config}")
        wait_for(lambda: bool(self.client.fetch(GET_STATUS)), what=f"{self.name} has started", timeout_s=TIMEOUT_S)

    def stop_node(self) -> None:
        pid = self.node_pid()
        os.kill(pid, signal.SIGTERM)
        wait_for(lambda: not Path(f"/proc/{pid}").exists(), what=f"{self.name} has stopped", timeout_s=STOP_TIMEOUT_S)

    def node_pid(self) -> int:
        """An upgrade replaces the process that was started here."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.socket))
            return struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]

    def processes(self) -> list[Path]:
        return list(Path(f"/proc/{self._init_pid}/root/proc").glob("[0-9]*"))

    def shut_down(self) -> None:
        self.stop_node()
        self.formation("node", "--shut-down-guests")
        self.disk.sync()
        self.cut_power()

    def cut_power(self) -> None:
        """End all processes at once, and lose what they have not synced."""
        self.lan.router.run(f"ip link delete {self.name}")
        self._end_processes()
        self.disk.detach()

    def switch_on(self) -> None:
        self.disk.attach()
        self.inside(lambda: call("unshare", CLONE_NEWNET))
        self._start_init()
        self.lan.connect(self)
        # Its interface has a new hardware address, which that of a real machine would not.
        for device in (self.lan.router, self.lan.client):
            device.run("ip neighbour flush all")
        self.start_node()

    def _start_init(self) -> None:
        self._boot = subprocess.Popen((*self._outside, *_NAMESPACES, "sh", "-ec", _INIT), cwd="/", stdout=subprocess.PIPE)
        with self._boot.stdout:
            assert self._boot.stdout.readline(), f"{self.name} has not booted"
        (self._init_pid,) = map(int, subprocess.check_output(("pgrep", "--parent", str(self._boot.pid))).split())
        # Entering a mount namespace changes the directory.
        self.enter = ("sh", "-c", f'exec nsenter --target {self._init_pid} --net --mount --pid env -C "$PWD" "$@"', "sh")

    def _end_processes(self) -> None:
        if self._boot.poll() is not None:
            return
        groups = set()
        for process in self.processes():
            with suppress(OSError):
                groups.update(_GUEST_CGROUP.findall((process / "cgroup").read_text()))
        self.enter = ("false",)
        os.kill(self._init_pid, signal.SIGKILL)
        # The namespace's first process ends last, and only after the parents of those that were entered have reaped them.
        self._boot.wait(TIMEOUT_S)
        for group in (Path(root, name) for root in ("/sys/fs/cgroup", "/sys/fs/cgroup/unified") for name in groups):
            for directory, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):
                    os.rmdir(directory)
