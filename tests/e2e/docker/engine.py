"""Runs Debian's Docker engine for one test file, as root, without touching the host's Docker or its firewall.

The engine has its own socket and data directory, and its own mount, PID and network namespaces. The last has no route out.
A registry in it serves the test's images in the place of Docker Hub. Remove `.venv/docker` to get Debian's current versions.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.debian_packages import prefix_once, unpack
from tests.e2e.conftest import wait_for

REGISTRY = "127.0.0.1:5000"
STOP_TIMEOUT_S = 60

# dockerd would raise the host's limit on kernel keys, and containerd keeps its shims' sockets in /run.
_SCRIPT = """
mount -t tmpfs engine /run
ln -s "$PWD/docker.sock" /run/docker.sock
mount --bind -o ro /proc/sys/kernel /proc/sys/kernel
ip link set lo up
docker-registry serve registry.yml &
containerd --config containerd.toml &
dockerd --config-file daemon.json &
read -r _ || true
kill $!
wait $!
"""
_CONTAINERD = """
version = 2
root = "{directory}/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
"""


@dataclass(frozen=True, kw_only=True)
class Engine:
    env: dict[str, str]
    """The variables with which `docker` uses this engine, including PATH."""
    enter: tuple[str, ...]
    """A command prefix that enters its network namespace, where its ports are published."""


def debian_docker() -> Path:
    """Return the root of the unpacked packages, which the first call downloads."""

    def fill(prefix: Path) -> None:
        packages = ("docker.io", "docker-cli", "docker-compose", "docker-buildx", "containerd", "tini")
        unpack("trixie", *packages, into=prefix, has_dependencies=False)
        # Debian 13's runc needs a newer C library than Debian 12 has.
        unpack("bookworm", "runc", "busybox-static", into=prefix, has_dependencies=False)
        (prefix / "complete").touch()

    return prefix_once("docker", "complete", fill)


@contextmanager
def running_engine(directory: Path, *, registry_storage: Path, joins: Sequence[str] = ()) -> Iterator[Engine]:
    """Run an engine, with the data of any earlier one in this directory.

    Args:
      joins: a command prefix that enters a test's network namespace. The engine then sets up its firewall there.
    """
    root, cgroup = debian_docker(), f"formation-tests-{os.getpid()}"
    env = {
        "PATH": f"{root}/usr/bin:{root}/usr/sbin:{os.environ['PATH']}:/usr/sbin:/sbin",
        "DOCKER_HOST": f"unix://{directory}/docker.sock",
        "DOCKER_CONFIG": str(directory / "client"),
    }
    daemon = {
        "hosts": [env["DOCKER_HOST"]],
        "data-root": str(directory / "data"),
        "containerd": "/run/containerd/containerd.sock",
        "registry-mirrors": [f"http://{REGISTRY}"],
        "cgroup-parent": cgroup,
        "bridge": "" if joins else "none",
        "iptables": bool(joins),
        "ip6tables": False,
    }
    registry = {"version": 0.1, "storage": {"filesystem": {"rootdirectory": str(registry_storage)}}, "http": {"addr": REGISTRY}}
    if not (directory / "client").exists():
        (directory / "client").mkdir(parents=True)
        (directory / "client/cli-plugins").symlink_to(root / "usr/libexec/docker/cli-plugins")
    (directory / "daemon.json").write_text(json.dumps(daemon))
    (directory / "registry.yml").write_text(json.dumps(registry))
    (directory / "containerd.toml").write_text(_CONTAINERD.format(directory=directory))
    network = joins or ("unshare", "--net")
    command = (*network, "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec", _SCRIPT)
    with (directory / "log").open("wb") as log:
        # The script ends with its input, so the engine also ends if this process is killed.
        process = subprocess.Popen(command, cwd=directory, env=env, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def responds() -> bool:
        assert process.poll() is None, (directory / "log").read_text()
        return subprocess.run(("docker", "version"), env=env, capture_output=True, check=False).returncode == 0

    try:
        wait_for(responds, what=f"Docker's engine responds; see {directory}/log")
        yield Engine(env=env, enter=("nsenter", f"--net=/proc/{process.pid}/ns/net"))
    finally:
        with suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=STOP_TIMEOUT_S)
        process.kill()
        process.wait()
        _remove_cgroups(cgroup)


def _remove_cgroups(name: str) -> None:
    for path, _, _ in os.walk("/sys/fs/cgroup", topdown=False):
        if name in Path(path).parts:
            with suppress(OSError):
                os.rmdir(path)
