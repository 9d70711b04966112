"""What a compromised hypervisor process can do. `intruder` runs both inside and outside a VM's sandbox."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from formation.core.errors import HostError, UsageError
from formation.core.linux.syscalls import LANDLOCK_WITH_SCOPES, landlock_version
from formation.net.config.egress import parse_egress_targets
from formation.net.linux.namespace import make_namespace, remove_namespace, within
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.process.handle import find_processes_in
from formation.vmm.hypervisor.process.jail import USER_COUNT, USER_FIRST, find_jail, make_sandbox
from formation.vmm.hypervisor.process.layout import DISK_FILE
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.limits import end_group
from tests.unit.vmm.hypervisor.process.launch import start_process

VM, OTHER = "vm-abcdefghabcdefgh", "vm-hgfedcbahgfedcba"
PROGRAM = Path(__file__).with_name("intruder.py")
PYTHON = Path(sys.executable).resolve()
NEEDS = [
    "read its initrd",
    "read its image",
    "write its disk",
    "write a volume that came later",
    "make a socket",
    "take random numbers",
]


@dataclass(frozen=True)
class Machine:
    """A node's data directory with two VMs, a key and a socket, and an unrelated process."""

    folder: VmDirectory
    victim: int
    port: int

    @property
    def layer(self) -> Path:
        """An image layer in the node's store."""
        return self.folder.path.parents[1] / "images" / "layer"

    @property
    def sandbox(self) -> Sandbox:
        """The VM's sandbox, extended so that Python can run in it."""
        readable = (Path(sys.base_prefix).resolve(), PROGRAM, self.layer)
        sandbox = make_sandbox(self.folder.path, PYTHON, readable=readable)
        assert sandbox is not None, find_jail().why
        return sandbox

    def try_all(self, sandbox: Sandbox | None) -> tuple[list[str], list[str]]:
        """Run the intruder, and return the forbidden and the required actions that succeeded."""
        data = self.folder.path.parents[1]
        what = (data / "vms", OTHER, self.victim, data / "api.sock", data / "node.key", self.port, self.layer)
        argv = (str(PYTHON), "-I", "-S", str(PROGRAM), *map(str, what))
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        process = start_process(argv, folder=self.folder.path, stderr_fd=write_fd, sandbox=sandbox)
        os.close(write_fd)
        with os.fdopen(read_fd) as said:
            done, could = json.loads(said.read())
        process.exit_status()
        process.close()
        return done, could


@pytest.fixture
def machine() -> Iterator[Machine]:
    data = Path(tempfile.mkdtemp(prefix="formation-jail-test-"))
    with (
        socket.socket(socket.AF_UNIX) as api,
        socket.socket(socket.AF_UNIX) as hidden,
        socket.create_server(("127.0.0.1", 0)) as local,
    ):
        api.bind(str(data / "api.sock"))
        hidden.bind(f"\0{data / 'api.sock'}")
        api.listen()
        hidden.listen()
        (data / "node.key").write_text("secret")
        (data / "images").mkdir(mode=0o700)
        (data / "images" / "layer").write_text("erofs")
        (data / "images" / "layer").chmod(0o444)
        for vm_id in (VM, OTHER):
            folder = VmDirectory(data / "vms", vm_id)
            folder.make()
            folder.write_lease(600)
            folder.write_initrd((), b"")
            for name in (DISK_FILE, "later.raw"):
                (folder.path / name).write_bytes(b"disk")
                folder.give(name)
        with subprocess.Popen(("sleep", "600")) as victim:
            yield Machine(VmDirectory(data / "vms", VM), victim.pid, local.getsockname()[1])
            victim.kill()
    shutil.rmtree(data)


def test_compromised_hypervisor_cannot_escape_its_sandbox(machine: Machine) -> None:
    """The same actions succeed outside the sandbox, and those that a hypervisor needs succeed inside."""
    # The process shares the host's network. Only newer kernels can block abstract sockets.
    left = ["connect to an abstract socket"] * (landlock_version() < LANDLOCK_WITH_SCOPES)
    left += ["connect to the loopback address"] * (not find_jail().blocks_private_ranges)
    assert machine.try_all(machine.sandbox) == (left, NEEDS)
    outside, could = machine.try_all(None)
    # Only root can mount, and write a read-only image.
    assert len(outside) == (15 if os.geteuid() == 0 else 13)
    assert "read the node's key" in outside
    assert could == NEEDS


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can share directories with VMs")
def test_shared_directory_grants_no_other_access(machine: Machine, tmp_path: Path) -> None:
    """A share adds a server and a view of the sandbox's own processes."""
    alone = machine.try_all(machine.sandbox)
    readable = (Path(sys.base_prefix).resolve(), PROGRAM, machine.layer)
    # The server runs as the VM's user, so a node shares only directories that other users can access.
    tmp_path.chmod(0o777)
    shares = [Share(name="a", path=tmp_path), Share(name="b", path=tmp_path, is_read_only=False)]
    sandbox = make_sandbox(machine.folder.path, PYTHON, readable=readable, shares=shares)
    assert machine.try_all(sandbox) == alone


def test_sandbox_without_a_network_cannot_connect(machine: Machine) -> None:
    sandbox = machine.sandbox
    sandbox.network = False
    assert "connect to the loopback address" not in machine.try_all(sandbox)[0]


def test_missing_sandbox_file_is_named_and_nothing_is_left(machine: Machine) -> None:
    sandbox = machine.sandbox
    sandbox.read.append("/nothing/like/that")
    with pytest.raises(HostError, match="/nothing/like/that"):
        start_process((str(PYTHON),), folder=machine.folder.path, stderr_fd=subprocess.DEVNULL, sandbox=sandbox)
    # Processes that the guard started die with it, a moment later.
    while left := find_processes_in(machine.folder.path):
        for process in left:
            process.close()
        time.sleep(0.01)
    assert end_group(machine.folder.path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a VM a user of its own")
def test_each_vm_has_its_own_user(machine: Machine) -> None:
    """The user lasts as long as the VM's directory, and existing files are chowned to it."""
    here, other = (VmDirectory(machine.folder.path.parent, vm_id) for vm_id in (VM, OTHER))
    users = {folder.path.stat().st_gid for folder in (here, other)}
    assert len(users) == 2
    assert all(user in range(USER_FIRST, USER_FIRST + USER_COUNT) for user in users)
    disk = here.path / DISK_FILE
    user = disk.stat().st_uid
    os.chown(disk, 0, 0)
    here.make()
    assert not here.make_disk(1)
    assert disk.stat().st_uid == user


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can listen on a port below 1024")
def test_only_a_published_port_below_1024_can_be_bound(machine: Machine) -> None:
    script = "import socket; socket.create_server(('127.0.0.1', 1023))"
    for ports, status in (((1023,), 0), ((1024,), 1)):
        readable = (Path(sys.base_prefix).resolve(),)
        sandbox = make_sandbox(machine.folder.path, PYTHON, readable=readable, ports=ports)
        argv = (str(PYTHON), "-I", "-S", "-c", f"import time; time.sleep(0.3); {script}")
        process = start_process(argv, folder=machine.folder.path, stderr_fd=subprocess.DEVNULL, sandbox=sandbox)
        while process.child is not None and process.child.poll() is None:
            time.sleep(0.02)
        assert process.exit_status() == status
        process.close()


# Sends five datagrams that each take a third of a second at 1 Mbit/s, then counts those that it receives.
FLOOD = """import socket, sys
line = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
line.connect(("127.0.0.1", int(sys.argv[1])))
def send():
    try:
        line.send(bytes(40_000))
    except OSError:
        pass
for _ in range(5):
    send()
count = 0
line.settimeout(1)
try:
    while line.recv(1 << 16):
        count += 1
except TimeoutError:
    print(count, file=sys.stderr)
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can limit a VM's bandwidth")
@pytest.mark.parametrize(("mbit", "counts"), [(0, {5}), (1, {1, 2, 3, 4})])
def test_traffic_beyond_the_bandwidth_limit_is_dropped(machine: Machine, mbit: int, counts: set[int]) -> None:
    sandbox = make_sandbox(machine.folder.path, PYTHON, readable=(Path(sys.base_prefix).resolve(),), mbit=mbit)
    assert sandbox is not None
    sandbox.reach = []
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as world, os.fdopen(read_fd) as said:
        world.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        world.bind(("127.0.0.1", 0))
        argv = (str(PYTHON), "-I", "-S", "-c", FLOOD, str(world.getsockname()[1]))
        process = start_process(argv, folder=machine.folder.path, stderr_fd=write_fd, sandbox=sandbox)
        os.close(write_fd)
        _, vm = world.recvfrom(1 << 16)
        for _ in range(5):
            world.sendto(bytes(40_000), vm)
        assert int(said.read()) in counts
        process.exit_status()
        process.close()
        world.setblocking(False)
        sent = 1
        with contextlib.suppress(BlockingIOError):
            while world.recv(1 << 16):
                sent += 1
        assert sent in counts


# Prints the destinations that are denied for TCP and for UDP, then echoes one datagram.
REACHING = """import json, select, socket, sys
def is_refused(kind, place):
    host, port = place.rsplit(":", 1)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as line:
        try:
            line.connect((host, int(port))) if kind == socket.SOCK_STREAM else line.sendto(b"", (host, int(port)))
        except OSError as exc:
            return isinstance(exc, PermissionError)
published = socket.socket(type=socket.SOCK_DGRAM)
published.bind(("", 4000))
kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
print(json.dumps([[place for place in sys.argv[1:] if is_refused(kind, place)] for kind in kinds]), file=sys.stderr)
select.select([published], [], [])
published.sendto(*published.recvfrom(100))
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make the test's network")
@pytest.mark.parametrize("has_bpf", [True, False])
def test_guest_cannot_reach_private_addresses_unless_allowed(machine: Machine, has_bpf: bool) -> None:
    """The host, the LAN and the metadata service are blocked. The internet, allowed targets and replies are not."""
    near = ["127.0.0.1:80", "0.0.0.0:80", "192.168.1.1:80", "169.254.169.254:80", "10.0.0.5:22", "172.31.7.7:53", "::1:80"]
    near += ["::ffff:127.0.0.1:80", "203.0.113.1:4701"]
    others = ["203.0.113.2:443", "10.0.0.5:5432", "192.168.7.9:1"]
    reach = parse_egress_targets(["10.0.0.5:5432", "192.168.7.0/24"], what="reach")
    name = f"fmt{os.getpid()}"
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
    try:
        # Use a network namespace with no route out.
        with within(make_namespace(name)), socket.socket(type=socket.SOCK_DGRAM) as caller, os.fdopen(read_fd) as said:
            subprocess.run(("ip", "-batch", "-"), input=b"link set lo up\naddress add 203.0.113.1/32 dev lo\n", check=True)
            sandbox = make_sandbox(machine.folder.path, PYTHON, readable=(Path(sys.base_prefix).resolve(),), reach=reach)
            assert sandbox is not None
            sandbox.has_bpf = has_bpf
            argv = (str(PYTHON), "-I", "-S", "-c", REACHING, *near, *others)
            process = start_process(argv, folder=machine.folder.path, stderr_fd=write_fd, sandbox=sandbox)
            os.close(write_fd)
            assert json.loads(said.readline()) == [near, near]
            caller.settimeout(30)
            caller.sendto(b"hello", ("127.0.0.1", 4000))
            assert caller.recv(100) == b"hello"
            process.exit_status()
            process.close()
    finally:
        remove_namespace(name)


@pytest.mark.parametrize("victim", ["guard", "supervisor", "hypervisor"])
def test_vm_guard_and_supervisor_end_together(machine: Machine, victim: str) -> None:
    """Whichever is killed, no guest keeps running without a network and nothing is left."""
    sandbox = machine.sandbox
    sandbox.has_bpf = False
    argv = (str(PYTHON), "-I", "-S", "-c", "import time; time.sleep(600)")
    process = start_process(argv, folder=machine.folder.path, stderr_fd=subprocess.DEVNULL, sandbox=sandbox)
    assert process.child is not None
    roles = {process.child.pid: "guard", process.identity.pid: "hypervisor"}
    found = {roles.get(each.identity.pid, "supervisor"): each for each in find_processes_in(machine.folder.path)}
    assert len(found) == 3
    found[victim].kill_nowait()
    for each in (*found.values(), process):
        assert select.select([each.pidfd], [], [], 60)[0]
        each.close()
    assert process.exit_status() == -signal.SIGKILL
    assert end_group(machine.folder.path)


@pytest.mark.parametrize("text", ["lan", "10.0.0.5:", "10.0.0.5:0", "10.0.0.5:70000", "10.0.0.5/8", "fd00::/8"])
def test_invalid_egress_target_is_rejected(text: str) -> None:
    """A typo must not open access."""
    with pytest.raises(UsageError, match="is not a valid IPv4 network"):
        parse_egress_targets([text], what="reach")
