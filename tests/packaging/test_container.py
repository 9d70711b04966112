"""Builds and runs the container of docs/reference/install.md with podman. It has no systemd or recommended packages."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.docs.documents import ROOT, blocks_for
from tests.packaging.booted import BLOCK_TIMEOUT_S

pytestmark = pytest.mark.timeout(2 * BLOCK_TIMEOUT_S)

# Keep all data in one directory, and avoid what a virtualised test machine lacks: bridges, controllers, high limits.
_SETTINGS = """
[containers]
cgroups = "disabled"
netns = "host"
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
_STORAGE = '[storage]\ndriver = "vfs"\ngraphroot = "{0}/store"\nrunroot = "{0}/run"\n'
_FOUNDER = (
    "podman run -d --name founder --entrypoint sh formation -c"
    " 'formation init --listen /ip4/127.0.0.1/tcp/4710 && exec formation node'",
    "podman exec founder formation status --wait 3m",
    "podman exec founder cat /etc/formation/network.toml > network.toml",
)


def _type(folder: Path, *lines: str, is_online: bool) -> str:
    """Run the lines and return their output. Containers that they start end with them."""
    own = ("--mount-proc", "--pid", "--cgroup", "--fork", "--kill-child", *(() if is_online else ("--net",)))
    # crun rejects a mix of cgroup v1 and v2.
    first = ("mount -t tmpfs none /sys/fs/cgroup", "mount -t cgroup2 none /sys/fs/cgroup")
    env = os.environ | {
        "CONTAINERS_CONF": str(folder / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
        "BUILDAH_ISOLATION": "chroot",
        "BUILDAH_LAYERS": "false",
    }
    command = ("unshare", *own, "bash", "-exc", "\n".join((*first, *lines)))
    return subprocess.check_output(command, cwd=folder, env=env, stdin=subprocess.DEVNULL, text=True, timeout=BLOCK_TIMEOUT_S)


@pytest.mark.deep("packaging")
def test_a_node_runs_in_a_container(base: Path, folder: Path) -> None:
    """It joins another node's cluster, exits cleanly when stopped, and keeps its identity in a new container."""
    (folder / "containers.conf").write_text(_SETTINGS.format(folder))
    (folder / "storage.conf").write_text(_STORAGE.format(folder))
    shutil.copytree(ROOT / "formation/packaging", folder / "formation/packaging")
    (block,) = blocks_for("podman")
    build, *run = block.lines
    _type(folder, f"podman import --quiet {base} debian:bookworm-slim", build, is_online=True)
    printed = _type(
        folder,
        "ip link set lo up",
        *_FOUNDER,
        *run,
        "id=$(podman exec formation formation cluster node-id)",
        "podman stop --time 60 formation",
        'test "$(podman wait formation)" = 0',
        "podman rm formation",
        *run[-2:],
        'test "$(podman exec formation formation cluster node-id)" = "$id"',
        is_online=False,
    )
    assert printed.count("1 of 1 voters online") == 3
