"""podman in namespaces of its own, with its data in one directory, so that it leaves nothing on the host."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.sheet import CannotMeasureError, require

TIMEOUT_S = 600
# A virtualised machine may lack bridges, cgroup controllers and high limits.
_SETTINGS = """
[containers]
cgroups = "disabled"
netns = "none"
log_driver = "k8s-file"
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
tmp_dir = "{0}/tmp"
image_copy_tmp_dir = "{0}"
"""
_STORAGE = '[storage]\ndriver = "overlay"\ngraphroot = "{0}/store"\nrunroot = "{0}/run"\n'
# crun rejects a mix of cgroup v1 and v2.
_HOLD = "mount -t tmpfs none /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && echo && exec sleep infinity"


@dataclass(frozen=True, slots=True)
class Podman:
    """Runs podman's commands."""

    folder: Path
    init_pid: int
    """The first process of the namespaces."""

    def __call__(self, *arguments: str) -> str:
        """Run a command and return its output. Raises `CannotMeasureError`."""
        files = {"CONTAINERS_CONF": "containers.conf", "CONTAINERS_STORAGE_CONF": "storage.conf"}
        env = os.environ | {name: str(self.folder / file) for name, file in files.items()}
        command = ("nsenter", f"--target={self.init_pid}", "--mount", "--pid", "--cgroup", "podman", *arguments)
        done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S)
        if done.returncode:
            raise CannotMeasureError(f"podman {' '.join(arguments)}: {done.stderr[-400:]}")
        return done.stdout

    def pids(self) -> list[int]:
        """Return the processes of the containers, and their monitors."""
        return descendants_of(self.init_pid)


def descendants_of(pid: int) -> list[int]:
    """Return the processes below this one."""
    children: list[int] = []
    # A process may exit meanwhile.
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            children += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return [each for child in children for each in (child, *descendants_of(child))]


@contextmanager
def private_podman(folder: Path) -> Iterator[Podman]:
    """Yield podman without images. Its containers end with the block."""
    require("podman", "crun", "nsenter")
    folder.mkdir()
    (folder / "containers.conf").write_text(_SETTINGS.format(folder))
    (folder / "storage.conf").write_text(_STORAGE.format(folder))
    command = ("unshare", "--mount-proc", "--pid", "--cgroup", "--fork", "--kill-child", "sh", "-c", _HOLD)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout is not None
            if not holder.stdout.readline():
                raise CannotMeasureError("cannot create namespaces for podman")
            podman = Podman(folder, descendants_of(holder.pid)[0])
            yield podman
        finally:
            # The end of a namespace's first process ends all others, and `unshare` waits for that.
            for pid in descendants_of(holder.pid)[:1]:
                os.kill(pid, signal.SIGKILL)
