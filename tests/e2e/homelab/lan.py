"""A home LAN of network namespaces, with real nodes on the settings of `formation init`. It has no route to the real internet.

    with home_lan() as lan:
        lan.publish("whoami", WHOAMI)
        attic = lan.add_node("attic")
        project = lan.project("web", "services: {web: {image: whoami, ports: ['80:80']}}")
        attic.formation("up", cwd=project)
        assert "REMOTE_ADDR" in lan.client.run(f"curl -sS http://{attic.address}/")

The router is 192.168.1.1, and has the bridge `lan`. Nodes count from .11, the NAS is .20, and the client is .50. `outside` is a
machine on the internet, which sees the home as `PUBLIC_ADDRESS`. All devices share the host's file system.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, chdir, contextmanager, suppress
from multiprocessing import forkserver
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from formation.api.node import GET_STATUS, LIST_NODES
from formation.cli.demo.local_network import STOP_TIMEOUT_S, end_processes_of, environment_for
from formation.client.node import Client
from formation.core.linux.syscalls import CLONE_NEWNET, call
from formation.net.linux.namespace import within
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.e2e.conftest import PROGRAM, wait_for
from tests.e2e.docker.engine import running_engine
from tests.e2e.forked_command import run_forked
from tests.e2e.homelab.images import PATH, Image
from tests.e2e.nat_lab import why_not
from tests.runner.network import RESOLVER
from tests.unit.pack.container_images import NEEDS_REGISTRY, LocalRegistry

MARKS = [
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(_reason := why_not()), reason=_reason or "namespaces work"),
    NEEDS_REGISTRY,
]
NETWORK = "192.168.1"
PUBLIC_ADDRESS, OUTSIDE_ADDRESS = "203.0.113.10", "203.0.113.200"
HUB = f"{OUTSIDE_ADDRESS}:5000"
TIMEOUT_S = 400
_LOG_TAIL_LINES = 40
_ROUTER = """
table ip router {
  chain ports { type nat hook prerouting priority dstnat; }
  chain out { type nat hook postrouting priority srcnat; oifname "wan" masquerade; }
}
"""


class Device:
    """A network namespace. Its processes end with the LAN."""

    def __init__(self, lan: Lan, name: str, address: str) -> None:
        self.lan, self.name, self.address = lan, name, address
        self.log = lan.logs / f"{name}.log"
        self.env = dict(os.environ)
        # A network namespace applies to one thread, and to the sockets and processes that it creates.
        self._thread = lan.stack.enter_context(ThreadPoolExecutor(1))
        self.inside(lambda: call("unshare", CLONE_NEWNET))
        self.thread_id = self.inside(threading.get_native_id)
        self.enter = ("nsenter", f"--net=/proc/{self.thread_id}/ns/net")
        lan.stack.callback(self._kill_processes)
        self.run("ip link set lo up")

    def inside(self, work):
        """Call `work` in the namespace, such as to open a socket there."""
        return self._thread.submit(work).result()

    def entered(self) -> AbstractContextManager[None]:
        """Move the calling thread into the namespace meanwhile."""
        return within(Path(f"/proc/{self.thread_id}/ns/net"))

    def run(self, script: str, *, root: Path | None = None, cwd: Path | None = None, check: bool = True) -> str:
        """Run a shell script, and return its standard output. `root` is the result of `Image.extract`."""
        streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "errors": "replace"}
        done = subprocess.run(self._command(script, root), cwd=cwd, env=self.env, timeout=TIMEOUT_S, check=False, **streams)
        assert not (check and done.returncode), f"on {self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, script: str, *, root: Path | None = None) -> subprocess.Popen[bytes]:
        """Start a shell script that writes to `log`. With `root`, killing the process also kills all that it has started."""
        with self.log.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(self._command(script, root), env=self.env, start_new_session=True, **streams)
        self.lan.stack.callback(process.wait)
        self.lan.stack.callback(process.kill)
        return process

    def plug(self) -> None:
        self.lan.router.run(f"ip link set dev {self.name} up")

    def unplug(self) -> None:
        self.lan.router.run(f"ip link set dev {self.name} down")

    def _command(self, script: str, root: Path | None) -> tuple[str, ...]:
        if root is None:
            return (*self.enter, "sh", "-ec", script)
        namespaces = ("unshare", "--pid", "--kill-child", f"--mount-proc={root}/proc")
        change_root = f'mount --rbind /dev "$0/dev"; PATH={PATH} chroot "$0" /bin/sh -ec "$1"'
        return (*self.enter, *namespaces, "sh", "-ec", change_root, str(root), script)

    def _kill_processes(self) -> None:
        """Kill what the scripts and the node have left in this namespace."""
        own = os.readlink(f"/proc/{self.thread_id}/ns/net")
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(process / "ns/net") == own:
                    os.kill(int(process.name), signal.SIGKILL)


class Node(Device):
    """A machine with Formation. Its scripts can use `formation` too, but the method of that name starts faster."""

    def __init__(self, lan: Lan, name: str, address: str) -> None:
        super().__init__(lan, name, address)
        self.directory = lan.directory / name
        self.config, self.socket = self.directory / "config.toml", self.directory / "node.sock"
        self.directory.mkdir()
        self.env = environment_for(self.config) | {
            "FORMATION_HOST": str(self.socket),
            "FORMATION_DATA": str(self.directory / "data"),
            "XDG_STATE_HOME": str(self.directory / "state"),
            # No command may find the host's Docker.
            "DOCKER_HOST": f"unix://{self.directory}/no-docker.sock",
        }
        self.client = Client(str(self.socket))
        self.launcher: Sequence[str] = ()
        """A command prefix for the node's process."""

    def formation(self, *arguments: str | Path, cwd: Path | None = None, status: int | None = 0, timeout_s: float = TIMEOUT_S):
        """Run a command, print it with its output, and return the completed process. A `status` of None accepts any."""
        with chdir(cwd or self.directory), self.entered():
            done = run_forked(arguments, env=self.env, timeout_s=timeout_s)
        if "json" not in arguments:
            print(f"{time.strftime('%X')} {self.name}$ formation", *arguments, f"\n{done.stderr}{done.stdout}", flush=True)
        assert status in (None, done.returncode), f"{arguments}\n{done.stdout}{done.stderr}"
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def json(self, *arguments: str, cwd: Path | None = None) -> Any:
        return json.loads(self.formation(*arguments, "-o", "json", cwd=cwd).stdout)

    def configure(self, *settings: str) -> None:
        """Set lines of `[node]`, for the next start of the node."""
        text = self.config.read_text()
        for line in settings:
            text = re.sub(rf"(?m)^(#since \S+ )?{line.split()[0]} =.*\n", "", text).replace("[node]\n", f"[node]\n{line}\n", 1)
        self.config.write_text(text)

    def start_node(self) -> None:
        self.process = self.start(f"exec {shlex.join((*self.launcher, *PROGRAM))} node --config {self.config}")
        self.lan.stack.callback(self.stop_node)

        def is_ready() -> bool:
            assert self.process.poll() is None, self.log.read_text()
            return self.socket.exists() and self.client.fetch(GET_STATUS)["state"]["has_quorum"]

        wait_for(is_ready, what=f"{self.name} has a quorum", timeout_s=TIMEOUT_S)

    def stop_node(self) -> None:
        """Stop the node. Its guests keep running."""
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(STOP_TIMEOUT_S)
        self.process.kill()

    @contextmanager
    def running_docker(self) -> Iterator[None]:
        """Run Docker's engine on this machine, for its scripts and commands. It pulls what `Lan.publish` has published."""
        directory = self.lan.directory / f"{self.name}-docker"
        with running_engine(directory, registry_storage=self.lan.hub.folder, joins=self.enter) as engine:
            self.env |= engine.env
            yield

    def cut_power(self) -> None:
        """Kill the node and its guests."""
        end_processes_of(self.directory)
        self.process.wait()


class Lan:
    def __init__(self, stack: ExitStack, directory: Path, logs: Path) -> None:
        self.stack, self.directory, self.logs = stack, directory, logs
        self.nodes: list[Node] = []
        self.router, self.outside = Device(self, "router", f"{NETWORK}.1"), Device(self, "outside", OUTSIDE_ADDRESS)
        # The router has the address of the tests' resolver, so a DNS server on it serves all devices.
        self.router.run(f"""
            ip link add lan up type bridge mcast_snooping 0
            ip address add {self.router.address}/24 dev lan
            ip address add {RESOLVER}/32 dev lo
            ip link add wan up type veth peer name eth0 netns {self.outside.thread_id}
            ip address add {PUBLIC_ADDRESS}/24 dev wan
            sysctl -qw net.ipv4.ip_forward=1
            nft '{_ROUTER}'
        """)
        self.outside.run(f"ip link set eth0 up; ip address add {OUTSIDE_ADDRESS}/24 dev eth0")
        self.nas, self.client = self.add_device("nas", 20), self.add_device("client", 50)
        self.hub = self._start_hub()

    def add_device(self, name: str, number: int, kind: type[Device] = Device):
        """Connect a machine, whose interface is `eth0`."""
        device = kind(self, name, f"{NETWORK}.{number}")
        self.connect(device)
        return device

    def connect(self, device: Device) -> None:
        self.router.run(f"ip link add name {device.name} up master lan type veth peer name eth0 netns {device.thread_id}")
        device.run(f"""
            ip link set eth0 up
            ip address add {device.address}/24 broadcast + dev eth0
            ip route add default via {self.router.address}
        """)

    def add_node(
        self,
        name: str,
        *,
        settings: Sequence[str] = (),
        launcher: Sequence[str] = (),
        key: Path | None = None,
        inviter: Node | None = None,
        kind: type[Node] | None = None,
    ) -> Node:
        """Start a node. The first creates the cluster, and invites the others as the same owner, unless there is an `inviter`.

        One with the saved words of a `key` creates a new cluster instead.
        """
        node = self.add_device(name, 11 + len(self.nodes), kind or Node)
        inviter = inviter or (self.nodes[0] if self.nodes and key is None else None)
        if inviter:
            invitation = inviter.formation("cluster", "invite", "--same-owner").stdout
            node.formation("join", re.search(r"fmjoin1_\S+", invitation)[0], "--name", name)
        else:
            # The nodes cannot reach Debian's mirrors.
            prepare_base(CACHE, report=print).prepare_crun()
            node.formation("init", "--name", name, *(("--key", key) if key else ()))
        mirrors = f'registry_mirrors = ["docker.io=http://{HUB}", "docker.io=none"]'
        # The last two would reach the host's own systemd.
        own = (f'api_socket = "{node.socket}"', 'keep_awake = "off"', 'dns_host = "off"')
        node.configure(*own, mirrors, *settings)
        node.launcher = launcher
        node.start_node()
        self.nodes.append(node)
        first = (inviter or node).client
        wait_for(lambda: any(row["name"] == name and row["live"] for row in first.fetch(LIST_NODES)), what=f"{name} is live")
        return node

    def forward(self, port: int, to: Device, protocol: str = "tcp") -> None:
        """Forward a port of `PUBLIC_ADDRESS`. As on a home router, the visitor keeps its address."""
        self.router.run(f"nft add rule ip router ports iifname wan {protocol} dport {port} dnat to {to.address}")

    def publish(self, name: str, image: Image) -> None:
        """Put an image on the stand-in for Docker Hub, as `traefik:3` or `someone/app`."""
        with tempfile.TemporaryDirectory() as layout:
            image.write_layout(Path(layout))
            repository = name if "/" in name else f"library/{name}"
            self.outside.inside(lambda: self.hub.push(f"oci:{layout}:latest", repository, "--preserve-digests"))

    def project(self, name: str, compose: str, files: Mapping[str, str] | None = None) -> Path:
        """Write or rewrite a project's `compose.yaml` and further files, and return its directory."""
        directory = self.directory / "projects" / name
        for path, text in {"compose.yaml": dedent(compose), **(files or {})}.items():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_text(text)
        return directory

    def _start_hub(self) -> LocalRegistry:
        hub = LocalRegistry(HUB, self.directory / "hub")
        settings = {"version": 0.1, "storage": {"filesystem": {"rootdirectory": str(hub.folder)}}, "http": {"addr": HUB}}
        hub.folder.mkdir()
        (hub.folder / "config.yml").write_text(json.dumps(settings))
        self.outside.start(f"exec docker-registry serve {hub.folder}/config.yml >{hub.folder}/log 2>&1")
        wait_for(lambda: bool(self.client.run(f"curl -s http://{HUB}/v2/", check=False)), what="the registry responds")
        return hub


@contextmanager
def home_lan(logs: Path | None = None) -> Iterator[Lan]:
    """Yield a LAN without nodes. At its end, print the last lines of each device's log. The logs stay if they go to `logs`."""
    # In a node's namespace, the server of `run_forked` would end with that node.
    forkserver.ensure_running()
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        # It is not below /tmp, where a bind mount means the guest's own /tmp.
        directory = Path(tempfile.mkdtemp(prefix="lan-", dir="/srv"))
        directory.chmod(0o755)
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        stack.callback(end_processes_of, directory)
        logs = logs or directory
        try:
            yield Lan(stack, directory, logs)
        finally:
            for log in sorted(logs.glob("*.log")):
                print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:], sep="\n")
