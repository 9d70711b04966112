"""Starts processes that outlive the node, and reliably finds and kills them later.

A process is identified by (boot id, pid, start time), never by its pid alone. Its working directory is the VM's directory, so
it can be found even without a record. Its exit is detected by pidfd. Its parent is a guard, which kills it when the lease
expires or the guard itself dies.

Sources: proc(5), pidfd_open(2).
"""

from __future__ import annotations

import contextlib
import glob
import os
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from formation.core.clock import NS_PER_S
from formation.core.errors import HostError
from formation.core.files.starvation import raise_if_starved
from formation.core.linux.syscalls import pidfd_open, pidfd_send_signal
from formation.vmm import guard
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.limits import end_scope, scope_arguments, scope_environment

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
# Fields 14 (user; 15: system), 22 and 24 of /proc/PID/stat, counted after the parenthesised name (fields 1 and 2).
_CPU_TIME_INDEX = 11
_START_TIME_INDEX = 19
_RESIDENT_INDEX = 21
# The guard starts in 20 ms; the rest is margin for a busy host.
_GUARD_START_DEADLINE_S = 30.0
# The guard exits right after its child. Long enough for a busy host, short enough to block on.
_GUARD_END_DEADLINE_S = 1.0
# The first is what the guard sets.
_OOM_SCORE_USUAL, _OOM_SCORE_MAX = 500, 1000
# A third of another VM's CPU weight.
LOW_NICE = 10
_FREEZE_POLL_S = 0.001
_PROGRAM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def check_peer(sock: trio.socket.SocketType, name: str, *, pid: int) -> None:
    """Close a connected unix socket and raise `HostError` unless process `pid` is at its other end.

    A compromised hypervisor could replace its socket with a link to any other socket on the host.
    """
    # struct ucred: pid, uid, gid; see unix(7).
    if struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] != pid:
        sock.close()
        hint = "the guest may have compromised its hypervisor: stop and delete the VM"
        raise HostError(f"socket {name} does not belong to the hypervisor", hint=hint)


class ProcessIdentity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Identifies a process uniquely, even across reboots and pid reuse."""

    boot_id: str
    pid: int
    start_time: int
    """Start time in clock ticks since boot."""


@dataclass(slots=True, kw_only=True)
class ProcessHandle:
    """A handle for waiting on and killing a process. Close it when done."""

    identity: ProcessIdentity
    pidfd: int
    child: subprocess.Popen[bytes] | None
    """The guard, if this node process started it. Only then is the exit status available."""

    async def wait(self) -> None:
        """Wait for the process to exit. Only one task may wait at a time."""
        await trio.lowlevel.wait_readable(self.pidfd)

    def exit_status(self) -> int | None:
        """Return the exit status, negative for a signal; None for an adopted process."""
        if self.child is None:
            return None
        # The guard exits a moment later, with the same status.
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.child.wait(_GUARD_END_DEADLINE_S)
        return None

    def kill_nowait(self) -> None:
        """Send SIGKILL, unless the process has exited."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self.pidfd, signal.SIGKILL)

    async def freeze(self) -> None:
        """Stop the process until `thaw_nowait`. The caller sets the timeout. Raises `HostError` if it has exited."""
        try:
            pidfd_send_signal(self.pidfd, signal.SIGSTOP)
            while _stat_fields(self.identity.pid)[0] not in "Tt":  # noqa: ASYNC110 - only its parent is told
                await trio.sleep(_FREEZE_POLL_S)
        except OSError as exc:
            raise HostError("the hypervisor process has exited", hint="see the VM's log") from exc

    def thaw_nowait(self) -> None:
        """Undo `freeze`, unless the process has exited."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self.pidfd, signal.SIGCONT)

    def use(self) -> tuple[float, int]:
        """Return the total CPU seconds and the resident bytes. Raises `HostError` if the process has exited."""
        try:
            fields = _stat_fields(self.identity.pid)
        except OSError as exc:
            raise HostError("the hypervisor process has exited", hint="see the VM's log") from exc
        ticks = int(fields[_CPU_TIME_INDEX]) + int(fields[_CPU_TIME_INDEX + 1])
        return ticks / os.sysconf("SC_CLK_TCK"), int(fields[_RESIDENT_INDEX]) * os.sysconf("SC_PAGE_SIZE")

    def proportional_bytes(self) -> int:
        """Return the proportional set size; 0 if it cannot be read, as without the right to trace the process."""
        try:
            return int(Path(f"/proc/{self.identity.pid}/smaps_rollup").read_bytes().partition(b"\nPss:")[2].split()[0]) * 1024
        except (OSError, IndexError):
            return 0

    def set_expendable(self, is_expendable: bool) -> None:
        """Make the process the first choice of the kernel's out-of-memory killer, or undo that. A failure is ignored."""
        with contextlib.suppress(OSError):
            Path(f"/proc/{self.identity.pid}/oom_score_adj").write_text(
                str(_OOM_SCORE_MAX if is_expendable else _OOM_SCORE_USUAL)
            )

    def lower_priority(self) -> None:
        """Let the process yield the CPU to other VMs on a host without the cgroup controller. A failure is ignored."""
        pid = self.identity.pid
        with contextlib.suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                os.setpriority(os.PRIO_PROCESS, int(thread), LOW_NICE)
            # With autogroups, the kernel divides CPU time between sessions first.
            if os.getsid(pid) != os.getsid(0):
                Path(f"/proc/{pid}/autogroup").write_text(str(LOW_NICE))

    def waited_s(self) -> float:
        """Return the seconds that its threads waited for a CPU; 0 if the kernel does not count that."""
        waited_ns = 0
        # `Path.glob` raises if the process exits meanwhile.
        for path in map(Path, glob.glob(f"/proc/{self.identity.pid}/task/*/schedstat")):
            try:
                # The fields are run time, wait time and number of time slices (proc(5)).
                waited_ns += int(path.read_bytes().split()[1])
            except (OSError, IndexError):
                # The thread has just exited.
                continue
        return waited_ns / NS_PER_S

    def close(self) -> None:
        """Close the handle; the process keeps running."""
        os.close(self.pidfd)


class Start:
    """A started guard whose program waits for `finish`. As a context manager, it kills the guard unless that was called."""

    def __init__(self, program: str, folder: Path, child: subprocess.Popen[bytes], *, pid_fd: int, go_fd: int) -> None:
        self._program = program
        self._folder = folder
        self._guard = child
        self._pid_fd = pid_fd
        self._go_fd = go_fd
        self._is_over = False

    def __enter__(self) -> Start:
        return self

    def __exit__(self, *_: object) -> None:
        if not self._is_over:
            self._end()

    def finish(self) -> ProcessHandle:
        """Let the program run, and block until its pid is known. On `HostError` nothing is left running."""
        try:
            with contextlib.suppress(BrokenPipeError):
                os.write(self._go_fd, b"+")
            pid = _read_pid(self._pid_fd)
            # If the guard has died, the pid may be reused; then this call or the directory check fails.
            pidfd = pidfd_open(pid)
            if not _works_in(pid, self._folder):
                os.close(pidfd)
                raise ProcessLookupError(0, "it exited immediately")
            found = ProcessHandle(identity=_identity(pid), pidfd=pidfd, child=self._guard)
        except OSError as exc:
            self._end()
            raise HostError(f"cannot watch {self._program}: {exc.strerror}", hint="check the node's open file limit") from exc
        self._close()
        return found

    def _end(self) -> None:
        # The child dies with the guard.
        self._guard.kill()
        self._guard.wait()
        self._close()

    def _close(self) -> None:
        self._is_over = True
        os.close(self._pid_fd)
        os.close(self._go_fd)


def prepare_process(argv: Sequence[str], *, folder: Path, stderr_fd: int, sandbox: Sandbox | None = None) -> Start:
    """Start a guard in a new session, with the VM's directory as its working directory. Blocks briefly.

    Args:
      argv: the program and its arguments.
      sandbox: the program's confinement; None for none.

    Raises:
      HostError: the guard cannot be started.
    """
    if sandbox is not None and sandbox.is_scope:
        end_scope(Path(sandbox.place))
    pid_fd, pid_write_fd = os.pipe2(os.O_CLOEXEC)
    held_fd, go_fd = os.pipe2(os.O_CLOEXEC)
    try:
        child = subprocess.Popen(
            guard_arguments(argv, pid_fd=pid_write_fd, sandbox=sandbox),
            cwd=folder,
            stdin=held_fd,
            stdout=subprocess.DEVNULL,
            stderr=stderr_fd,
            pass_fds=[pid_write_fd, *([sandbox.tap_fd] if sandbox is not None and sandbox.tap_fd >= 0 else [])],
            start_new_session=True,
            env=guard_environment(),
        )
    except OSError as exc:
        os.close(pid_fd)
        os.close(go_fd)
        raise HostError(f"cannot start {argv[0]}: {exc.strerror}", hint="check the hypervisor with: formation status") from exc
    finally:
        os.close(pid_write_fd)
        os.close(held_fd)
    return Start(argv[0], folder, child, pid_fd=pid_fd, go_fd=go_fd)


def guard_environment() -> dict[str, str]:
    """Return the environment of a guard, which has nothing of the node's secrets."""
    return {"PATH": _PROGRAM_PATH, "LANG": "C.UTF-8", **scope_environment()}


def guard_arguments(argv: Sequence[str], *, pid_fd: int, sandbox: Sandbox | None, has_guest: bool = True) -> list[str]:
    """Return the command that runs a program under a guard."""
    scope = scope_arguments(Path(sandbox.place), has_guest=has_guest) if sandbox and sandbox.is_scope else ()
    return [
        *scope,
        sys.executable,
        "-I",
        "-S",
        guard.__file__,
        str(pid_fd),
        *(sandbox.arguments() if sandbox else ()),
        "--",
        *argv,
    ]


def _read_pid(fd: int) -> int:
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    line = os.read(fd, select.PIPE_BUF).strip() if poll.poll(_GUARD_START_DEADLINE_S * 1000) else b""
    if not line.isdigit():
        raise ProcessLookupError(0, line.decode(errors="replace") or "its guard did not start")
    return int(line)


def find_process(identity: ProcessIdentity, *, folder: Path) -> ProcessHandle | None:
    """Return the process with this identity, if it is alive and works in the directory. Raises `StarvedError`."""
    try:
        # Open the pidfd first, so that the checks apply to the process that it refers to.
        pidfd = pidfd_open(identity.pid)
    except OSError as exc:
        raise_if_starved(exc)
        return None
    try:
        if _identity(identity.pid) == identity and _works_in(identity.pid, folder):
            found, pidfd = ProcessHandle(identity=identity, pidfd=pidfd, child=None), -1
            return found
    except OSError as exc:
        # Any other error means that the process has just exited.
        raise_if_starved(exc)
    finally:
        if pidfd >= 0:
            os.close(pidfd)
    return None


def find_processes_in(folder: Path) -> list[ProcessHandle]:
    """Return every process whose working directory is this one, recorded or not. Raises `StarvedError`."""
    found: list[ProcessHandle] = []
    try:
        entries = os.listdir("/proc")
    except OSError as exc:
        raise_if_starved(exc)
        raise
    for entry in entries:
        if not entry.isdigit() or not _works_in(int(entry), folder):
            continue
        try:
            handle = find_process(_identity(int(entry)), folder=folder)
        except OSError as exc:
            raise_if_starved(exc)
            continue
        if handle is not None:
            found.append(handle)
    return found


def _stat_fields(pid: int) -> list[str]:
    stat = Path(f"/proc/{pid}/stat").read_text()
    return stat[stat.rindex(")") + 2 :].split()


def _identity(pid: int) -> ProcessIdentity:
    start_time = int(_stat_fields(pid)[_START_TIME_INDEX])
    return ProcessIdentity(boot_id=boot_id(), pid=pid, start_time=start_time)


def _works_in(pid: int, folder: Path) -> bool:
    try:
        return os.path.samefile(f"/proc/{pid}/cwd", folder)
    except OSError:
        return False  # The process has exited, is a zombie, or belongs to another user.


def boot_id() -> str:
    """Return the host's boot id."""
    return _BOOT_ID.read_text().strip()
