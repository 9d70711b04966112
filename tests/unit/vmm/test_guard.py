"""The guard, with real processes. It kills a VM's process when the lease expires or the guard itself is killed."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.vmm.guard import ASKED_FILE, LEASE_FILE, LEASE_SOCKET, NICE, STOP_FILE, Lease
from formation.vmm.hypervisor.process.handle import LOW_NICE, ProcessHandle, find_processes_in, guard_arguments, prepare_process
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.sandbox.confine import Sandbox
from tests.unit.vmm.hypervisor.process.launch import start_process

VM = "vm-abcdefghabcdefgh"
LONG = ("sleep", "600")


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[VmDirectory]:
    """Provide a VM's directory, and kill the processes in it after the test."""
    made = VmDirectory(tmp_path, VM)
    made.make()
    yield made
    for process in find_processes_in(made.path):
        process.kill_nowait()
        process.close()


def start(folder: VmDirectory, argv: tuple[str, ...] = LONG, *, left_s: float = 600.0) -> ProcessHandle:
    folder.write_lease(left_s)
    return start_process(argv, folder=folder.path, stderr_fd=subprocess.DEVNULL)


async def ended(process: ProcessHandle) -> int | None:
    with trio.fail_after(20):
        await process.wait()
    return process.exit_status()


async def test_process_is_killed_when_its_lease_expires(folder: VmDirectory) -> None:
    """The deadline can be moved in both directions."""
    process = start(folder, left_s=3.0)
    folder.write_lease(600.0)
    with trio.move_on_after(3.7) as early:
        await process.wait()
    assert early.cancelled_caught
    folder.write_lease(0.1)
    assert await ended(process) == -signal.SIGKILL
    process.close()


async def test_running_guard_takes_deadlines_without_a_write(folder: VmDirectory) -> None:
    process = start(folder)
    stored = (folder.path / LEASE_FILE).read_text()
    folder.send_lease(1200.0)
    folder.send_lease(0.0)
    assert await ended(process) == -signal.SIGKILL
    assert (folder.path / LEASE_FILE).read_text() == stored
    process.close()
    # Without a guard that listens, as with one of release 0.2.0, the file is replaced.
    folder.send_lease(1200.0)
    assert int((folder.path / LEASE_FILE).read_text()) > int(stored)


def test_newer_file_overrides_a_sent_deadline(folder: VmDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder.path)
    folder.write_lease(10.0)
    lease = Lease(None)
    first_ns = lease.deadline_ns()
    folder.send_lease(600.0)
    assert lease.deadline_ns() > first_ns + 500e9
    folder.send_lease(600.0)
    folder.write_lease(20.0)
    assert lease.deadline_ns() == int(Path(LEASE_FILE).read_text())
    lease._socket.close()


@pytest.mark.parametrize(("user", "shares", "listens"), [(1000, [], True), (-1, [], False), (1000, ["share"], False)])
def test_guard_listens_only_out_of_the_sandboxs_reach(
    folder: VmDirectory, monkeypatch: pytest.MonkeyPatch, user: int, shares: list[str], listens: bool
) -> None:
    monkeypatch.chdir(folder.path)
    folder.write_lease(10.0)
    sandbox = Sandbox()
    sandbox.user, sandbox.share = user, shares
    Lease(sandbox)._socket.close()
    assert Path(LEASE_SOCKET).exists() is listens


@pytest.mark.parametrize("damage", ["gone", "rubbish", "a folder"])
async def test_unreadable_lease_counts_as_expired(folder: VmDirectory, damage: str) -> None:
    process = start(folder)
    path = folder.path / LEASE_FILE
    if damage == "rubbish":
        path.write_text("never")
    else:
        path.unlink()
        if damage == "a folder":
            path.mkdir()
    assert await ended(process) == -signal.SIGKILL
    process.close()


async def test_vm_process_has_lower_priority_than_the_node(folder: VmDirectory) -> None:
    process = start(folder)
    assert os.getpriority(os.PRIO_PROCESS, process.identity.pid) == os.getpriority(os.PRIO_PROCESS, 0) + NICE
    process.lower_priority()
    assert os.getpriority(os.PRIO_PROCESS, process.identity.pid) >= LOW_NICE > NICE
    process.close()


def test_trial_run_does_not_renice_the_nodes_session(folder: VmDirectory) -> None:
    """That would lower the priority of the node and of the shell that started it."""
    share = Path("/proc/self/autogroup")
    before = share.read_text() if share.exists() else ""
    folder.write_lease(600.0)
    arguments = guard_arguments(("/bin/true",), pid_fd=1, sandbox=None)
    tried = subprocess.run(arguments, cwd=folder.path, input=b"+", capture_output=True, check=True)
    assert int(tried.stdout)
    assert (share.read_text() if share.exists() else "") == before


async def test_time_waiting_for_a_shared_cpu_is_measured(folder: VmDirectory) -> None:
    """A process that has ended reports zero."""
    busy = [start(folder, ("/bin/sh", "-c", "while :; do :; done")) for _ in range(2)]
    cpu = min(os.sched_getaffinity(0))
    for process in busy:
        os.sched_setaffinity(process.identity.pid, {cpu})
    with trio.fail_after(20):
        while min(process.waited_s() for process in busy) < 0.05:  # noqa: ASYNC110 - a process
            await trio.sleep(0.05)
    for process in busy:
        process.kill_nowait()
        await ended(process)
        assert process.waited_s() == 0
        process.close()


async def test_process_without_a_lease_is_killed(folder: VmDirectory) -> None:
    process = start_process(LONG, folder=folder.path, stderr_fd=subprocess.DEVNULL)
    assert await ended(process) == -signal.SIGKILL
    process.close()


async def test_killing_the_guard_kills_the_process(folder: VmDirectory) -> None:
    process = start(folder)
    guards = [found for found in find_processes_in(folder.path) if found.identity != process.identity]
    assert len(guards) == 1
    guards[0].kill_nowait()
    assert await ended(process) == -signal.SIGKILL
    for handle in (process, *guards):
        handle.close()


@pytest.mark.parametrize(("script", "status"), [("exit 7", 7), ("kill -TERM $$", -signal.SIGTERM), ("exit 0", 0)])
async def test_exit_status_or_signal_passes_through_the_guard(folder: VmDirectory, script: str, status: int) -> None:
    process = start(folder, ("sh", "-c", f"sleep 0.3; {script}"))
    assert await ended(process) == status
    process.close()


async def test_guard_ignores_terminal_signals(folder: VmDirectory) -> None:
    process = start(folder)
    guard = next(found for found in find_processes_in(folder.path) if found.identity != process.identity)
    for number in (signal.SIGINT, signal.SIGHUP):
        os.kill(guard.identity.pid, number)
    with trio.move_on_after(0.5) as early:
        await process.wait()
    assert early.cancelled_caught
    process.kill_nowait()
    assert await ended(process) == -signal.SIGKILL
    for handle in (process, guard):
        handle.close()


async def test_missing_program_fails_at_once_and_leaves_nothing(folder: VmDirectory) -> None:
    """The failure shows either during the start or right after it."""
    statuses: list[int | None] = []
    with contextlib.suppress(HostError):
        process = start(folder, ("nothing-like-that",))
        statuses.append(await ended(process))
        process.close()
    assert statuses in ([], [127])
    assert find_processes_in(folder.path) == []


@pytest.mark.parametrize("is_node_killed", [False, True])
def test_prepared_process_that_is_never_started_leaves_nothing(folder: VmDirectory, is_node_killed: bool) -> None:
    """It ends without running if the node abandons the start or is killed."""
    folder.write_lease(600.0)
    trace = folder.path / "trace"
    argv = ("sh", "-c", f"echo ran >{trace}")
    if is_node_killed:
        script = PREPARER.format(folder=str(folder.path), argv=argv)
        assert subprocess.run([sys.executable, "-c", script], check=False).returncode == -signal.SIGKILL
    else:
        with prepare_process(argv, folder=folder.path, stderr_fd=subprocess.DEVNULL):
            assert closed(find_processes_in(folder.path))
    deadline_s = time.monotonic() + 20
    while closed(find_processes_in(folder.path)):
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    assert not trace.exists()


PREPARER = """
import os, signal, subprocess
from pathlib import Path
from formation.vmm.hypervisor.process.handle import prepare_process
start = prepare_process({argv!r}, folder=Path({folder!r}), stderr_fd=subprocess.DEVNULL)
os.kill(os.getpid(), signal.SIGKILL)
"""

STARTER = """
import sys, time
from pathlib import Path
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.process.handle import prepare_process
folder = VmDirectory(Path(sys.argv[1]), "vm-abcdefghabcdefgh")
folder.write_lease(float(sys.argv[2]))
print(prepare_process(("sleep", "600"), folder=folder.path, stderr_fd=-3).finish().identity.pid, flush=True)
time.sleep(600)
"""


def test_lease_is_enforced_after_the_node_is_killed(folder: VmDirectory) -> None:
    """The process runs until the deadline and no longer."""
    left_s = 3.0
    node = subprocess.Popen(
        [sys.executable, "-c", STARTER, str(folder.path.parent), str(left_s)], stdout=subprocess.PIPE, text=True
    )
    assert node.stdout is not None
    pid = int(node.stdout.readline())
    node.kill()
    node.wait()
    node.stdout.close()
    deadline_ns = int((folder.path / LEASE_FILE).read_text())
    seen_ns = 0
    while any(found.identity.pid == pid for found in closed(find_processes_in(folder.path))):
        seen_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        assert seen_ns < deadline_ns + 10 * 10**9
        time.sleep(0.02)
    assert seen_ns > deadline_ns - 10**9


def closed(handles: list[ProcessHandle]) -> list[ProcessHandle]:
    for handle in handles:
        handle.close()
    return handles


# A fake hypervisor that accepts on the agent's socket and exits on request. With an argument it never responds.
AGENT = """\
import socket, sys, time
listener = socket.socket(socket.AF_UNIX)
listener.bind("run/agent.sock")
listener.listen()
connection, _ = listener.accept()
assert connection.recv(100) == b"hello"
if not sys.argv[1:]:
    connection.sendall(b"hello")
open("heard", "wb").write(connection.recv(100))
"""


async def test_the_guest_is_asked_to_shut_down_before_the_deadline(folder: VmDirectory) -> None:
    process = start(folder, (sys.executable, "-c", AGENT))
    folder.write_shutdown(60, "run/agent.sock", (b"hello", b"shutdown"))
    await trio.sleep(1)
    assert not folder.is_marked(ASKED_FILE)
    folder.write_lease(59)
    assert await ended(process) == 0
    assert (folder.path / "heard").read_bytes() == b"shutdown"
    assert folder.is_marked(ASKED_FILE)
    process.close()


@pytest.mark.parametrize(("target", "number"), [("guard", signal.SIGTERM), ("guard", signal.SIGURG), ("qemu", signal.SIGTERM)])
async def test_a_signal_shuts_the_guest_down(folder: VmDirectory, tmp_path: Path, target: str, number: int) -> None:
    """The exit is not blamed on the lease."""
    (tmp_path / "qemu").symlink_to(Path(sys.executable).resolve())
    process = start(folder, (str(tmp_path / "qemu"), "-c", AGENT))
    folder.write_shutdown(60, "run/agent.sock", (b"hello", b"shutdown"), name=STOP_FILE)
    (guard,) = (found for found in closed(find_processes_in(folder.path)) if found.identity != process.identity)
    os.kill((guard if target == "guard" else process).identity.pid, number)
    assert await ended(process) == 0
    assert (folder.path / "heard").read_bytes() == b"shutdown"
    assert not folder.is_marked(ASKED_FILE)
    process.close()


async def test_a_guest_that_exceeds_its_stop_timeout_is_killed(folder: VmDirectory) -> None:
    process = start(folder, (sys.executable, "-c", f"{AGENT}time.sleep(600)"))
    folder.write_shutdown(0.1, "run/agent.sock", (b"hello", b"shutdown"), name=STOP_FILE)
    (guard,) = (found for found in closed(find_processes_in(folder.path)) if found.identity != process.identity)
    os.kill(guard.identity.pid, signal.SIGTERM)
    assert await ended(process) == -signal.SIGKILL
    process.close()


async def test_no_request_is_queued_for_a_guest_that_does_not_respond(folder: VmDirectory) -> None:
    """It would be delivered whenever the node next disconnects, long after the lease was renewed."""
    process = start(folder, (sys.executable, "-c", AGENT, "silent"))
    folder.write_shutdown(1000, "run/agent.sock", (b"hello", b"shutdown"))
    with trio.fail_after(20):
        while not folder.is_marked("heard"):  # noqa: ASYNC110 - a process
            await trio.sleep(0.05)
    folder.write_lease(2000)
    assert await ended(process) == 0
    assert (folder.path / "heard").read_bytes() == b""
    assert not folder.is_marked(ASKED_FILE)
    process.close()


async def test_the_guard_sends_nothing_to_another_programs_socket(folder: VmDirectory) -> None:
    with trio.socket.socket(trio.socket.AF_UNIX) as listener:
        await listener.bind(str(folder.path / "s"))
        listener.listen()
        process = start(folder)
        folder.write_shutdown(1000, "s", (b"hello", b"shutdown"))
        with trio.fail_after(20), (await listener.accept())[0] as connection:
            assert await connection.recv(100) == b""
    process.close()


def test_exit_status_survives_an_inherited_ignored_sigchld(folder: VmDirectory) -> None:
    """Some supervisors start the node that way. The hypervisor does not inherit it either."""
    folder.write_lease(600.0)
    code = "import signal, sys; sys.exit(7 if signal.getsignal(signal.SIGCHLD) == signal.SIG_DFL else 8)"
    guard = guard_arguments((sys.executable, "-IS", "-c", code), pid_fd=1, sandbox=None)
    done = subprocess.run(
        ("env", "--ignore-signal=CHLD", *guard), cwd=folder.path, input=b"+", capture_output=True, check=False
    )
    assert done.returncode == 7, done.stderr


async def test_qemu_cannot_use_io_uring(folder: VmDirectory, tmp_path: Path) -> None:
    """The program exits with the error of `io_uring_setup`, whose arguments are invalid."""
    program = tmp_path / "qemu-like"
    script = "import ctypes; ctypes.CDLL(None, use_errno=True).syscall(425, 0, None); raise SystemExit(ctypes.get_errno())"
    program.write_text(f"#!{sys.executable}\n{script}\n")
    program.chmod(0o755)
    process = start(folder, (str(program),))
    assert await ended(process) == errno.ENOSYS
    process.close()
