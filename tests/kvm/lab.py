"""Real nodes and one VM, driven from this process, because starting a command takes ten seconds under emulation."""

from __future__ import annotations

import io
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import formation.client
from formation.cli.demo.local_network import LocalCluster, LocalNode
from formation.cli.main import run_command_line
from formation.client.cloud import Vm
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.errors import FormationError
from formation.core.linux.architecture import ARM64, NATIVE
from formation.core.manifest import Draft
from tests.kvm.forked_node import ForkedNode

# Reached only on failure. Under emulation on busy cores, a node or a guest can take minutes to start.
TIMEOUT_S = 300.0
_POLL_S = 1.0
_ANY_PORT = "/ip4/127.0.0.1/tcp/0"
_VENDORS = {"qemu": "QEMU", "cloud-hypervisor": "Cloud Hypervisor"}
ONE_VOTER = Draft(name="kvm", voters=(("n1", (_ANY_PORT,)),))


def command(*arguments: str, status: int = 0) -> str:
    """Run a `formation` command, which must exit with this status, and return its output."""
    output = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with redirect_stdout(output), redirect_stderr(output):
        actual = run_command_line(arguments)
    text = output.buffer.getvalue().decode().strip()
    assert actual == status, f"formation {' '.join(arguments)} exited with {actual}: {text}"
    return text


def eventually(check: Callable[[], object], *, timeout_s: float = TIMEOUT_S, pause_s: float = _POLL_S) -> None:
    """Repeat the check until it passes, and raise its last failure after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        try:
            check()
        except (AssertionError, OSError, FormationError):
            if time.monotonic() > deadline_s:
                raise
            time.sleep(pause_s)
        else:
            return


def shell(vm: Vm, script: str) -> str:
    """Run a script in the guest, which must succeed, and return its output."""
    done = vm.run("sh", "-ec", script)
    assert done.status == 0, f"`{script}` exited with {done.status}: {done.errors.decode()}"
    return done.output.decode().strip()


def fetch(vm: Vm, path: str, *, timeout_s: float = 30.0) -> str:
    """Request a path through the VM's published port."""
    with build_opener(ProxyHandler({})).open(f"http://{vm.address}:{vm.ports[0].host_port}/{path}", timeout=timeout_s) as page:
        return page.read().decode().strip()


def check_kvm(vm: Vm, hypervisor: str) -> None:
    """Ask the guest, because the node's report is under test. Linux offers kvm-clock only if it runs on KVM."""
    if NATIVE is ARM64:
        # It has neither that clock nor a vendor.
        assert "KVM: hypervisor services detected" in shell(vm, "dmesg"), "the guest does not run on KVM"
        return
    sources = shell(vm, "cat /sys/devices/system/clocksource/clocksource0/available_clocksource")
    assert "kvm-clock" in sources.split(), f"the guest does not run on KVM: its clock sources are {sources}"
    vendor = shell(vm, "cat /sys/class/dmi/id/sys_vendor")
    assert vendor == _VENDORS[hypervisor], f"{vm.name} runs on {vendor}, not on {_VENDORS[hypervisor]}"


class Lab:
    """A cluster whose first node receives all requests."""

    def __init__(self, cluster: LocalCluster, *, image: Path, logs: Path, hypervisor: str, is_slow: bool) -> None:
        self.logs = logs
        self.cluster, self.image, self.hypervisor, self._is_slow = cluster, image, hypervisor, is_slow
        self.first, self.second = cluster.nodes
        self.cloud = formation.client.connect()

    @property
    def vm(self) -> Vm:
        """The current state of the VM that the steps share."""
        return self.cloud.vms.get("web")

    def create(self, name: str) -> Vm:
        """Boot a VM that is never restarted, so that a crash fails a step."""
        command("vm", "create", "witness", name, "--failover=off", "--restart=never", "--timeout=10m")
        return self.cloud.vms.get(name)

    def start(self, node: LocalNode) -> None:
        """Start a node with the lab's current hypervisor setting."""
        config = node.folder / "config.toml"
        config.write_text(re.sub(r"(?m)^hypervisor = .*", f'hypervisor = "{self.hypervisor}"', config.read_text()))
        if self._is_slow:
            node.process = ForkedNode(node)
        else:
            self.cluster.start(node)
        self.cluster.wait_until_meshed([one for one in self.cluster.nodes if one.is_running], timeout_s=TIMEOUT_S)

    def end(self, node: LocalNode, how: signal.Signals) -> None:
        """End a node's process, and leave its guests running."""
        (node.process.kill if how is signal.SIGKILL else node.process.terminate)()
        status = node.process.wait(TIMEOUT_S)
        assert status == (-how if how is signal.SIGKILL else 0), f"{node.name} exited with {status}: {node.last_log_error()}"


@contextmanager
def open_lab(*, hypervisor: str, accelerator: str, image: Path, logs: Path, is_slow: bool) -> Iterator[Lab]:
    """Yield a lab whose nodes have not started. Their logs are written to `logs`."""
    cluster = LocalCluster.found(ONE_VOTER, node_settings=('hypervisor = ""', f'accelerator = "{accelerator}"'))
    try:
        os.environ.clear()
        os.environ.update(cluster.env)
        _add_observer(cluster, "n2")
        for node in cluster.nodes:
            (node.folder / "node.log").symlink_to(logs / f"{node.name}.log")
        yield Lab(cluster, image=image, logs=logs, hypervisor=hypervisor, is_slow=is_slow)
    finally:
        cluster.close()


def _add_observer(cluster: LocalCluster, name: str) -> None:
    """Add a node that does not vote, because the next larger committee has four."""
    first, node = cluster.nodes[0], LocalNode(name, cluster.folder / name, KeyPair.generate())
    node.folder.mkdir(mode=0o700)
    write_key_file(node.folder / "node.key", node.key)
    config = (first.folder / "config.toml").read_text().replace(str(first.folder), str(node.folder))
    config = config.replace(f'"{first.name}"', f'"{name}"').replace(cluster.manifest.voters[0].addresses[0], _ANY_PORT)
    (node.folder / "config.toml").write_text(config)
    cluster.nodes.append(node)
