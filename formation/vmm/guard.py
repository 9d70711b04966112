"""A VM's guard: the parent of its hypervisor process, which kills it when the lease expires.

Another node may start a VM once its lease has expired. The holder stops the VM before that, but the node process can crash,
hang or be stopped while its VMs keep running. So each VM has a guard that depends on nothing else.

    python -I -S guard.py PID_FD [SANDBOX …] -- PROGRAM [ARGUMENT …]

The guard forks. The child enters the sandbox, if one is given, and asks to be killed with its parent (PR_SET_PDEATHSIG), so
killing the guard kills the VM. The guard then writes one line to PID_FD: the child's pid, or the error. The child executes the
hypervisor when `+` arrives on stdin, and exits on end of file; this lets the node prepare files while the sandbox is built. The
guard exits with the hypervisor's status or signal.

The first deadline is in `node/lease` below the working directory. The node sends later ones to `node/lease.sock`, which spares
the disk a write per renewal, or else replaces the file. They are in nanoseconds of CLOCK_BOOTTIME, which cannot be set and
advances during suspend, so a host that wakes too late kills its VMs within POLL_S.
A missing or invalid file counts as expired. If `node/shutdown` exists, the guard asks the guest agent to shut
down before the deadline, so that the kill is normally unnecessary.

SIGTERM to the guard or to QEMU, or SIGURG from systemd, makes the guard shut the guest down as `node/stop` describes. So
a reboot of the host is no power cut, whatever started the node. A guest that does not respond is killed after STOP_RESPONSE_S.

If `node/serial-output` exists, the guard also keeps the guest's serial port working while the node is down; see `SerialPort`.

Not covered: a guard that someone on the host stops with SIGSTOP. A sandboxed process cannot see any guard.
"""

# Importing `signal` builds enums, which takes as long as the rest of this program.
import _signal as signal  # type: ignore[import-not-found] # no stubs, as it is CPython's own
import _socket as socket
import ctypes
import os
import resource
import select
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:  # Importing `typing` would double the start time.
    from formation.vmm.sandbox.confine import Sandbox

LEASE_FILE = "node/lease"
LEASE_SOCKET = "node/lease.sock"
SHUTDOWN_FILE = "node/shutdown"
"""Lines: nanoseconds before the deadline; the agent's socket; then messages in hex, each sent after a response to the last."""
STOP_FILE = "node/stop"
"""This file works like SHUTDOWN_FILE, but its first line is how long the guest may take."""
ASKED_FILE = "node/shutdown-requested"
"""An empty marker: the guard requested the shutdown, so it was not the guest's own decision."""
BASE_FOLDER = "base"
BASE_LIBRARY = f"{BASE_FOLDER}/map_base.so"
"""If it exists, it is preloaded into the hypervisor; see `hypervisor.qemu.memory.base`."""
_READ_SIZE_BYTES = 64 * 1024
_DATAGRAM_SIZE_MAX_BYTES = 128
# Per poll, so that a flood cannot delay the kill. No socket queues more by default.
_DATAGRAM_COUNT_MAX = 1024
# poll(2) does not count suspended time, so the clock is polled. This is a quarter of the margin for killing a VM.
POLL_S = 0.125
TAP_FD = 3
"""The descriptor on which the hypervisor receives the mesh tap."""
# A third of the node's CPU weight if there are no cgroups. A starved node would lose the leases of all its guests.
NICE = 5
# The same as in the systemd unit.
OPEN_FILE_COUNT = 65536
EXIT_GRACE_S = 1.0
# The agent responds only once the node has disconnected, and the node takes up to 8 s to stop.
STOP_RESPONSE_S = 20
# How often the guard looks for a SIGTERM that QEMU has blocked.
_PENDING_POLL_S = 1
_NS_PER_S = 10**9
_PR_SET_PDEATHSIG, _PR_SET_THP_DISABLE = 1, 41
_FAILED_STATUS = 127


class Lease:
    """The deadline: the one in the file, unless a datagram has replaced it. A datagram holds the file's and the new one."""

    def __init__(self, sandbox: "Sandbox | None") -> None:
        self._sent = (0, 0)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        # A read-only mount does not protect a socket from sandboxed processes that may have the node's user id.
        if sandbox is not None and (sandbox.user < 0 or sandbox.share):
            return
        try:
            if os.path.lexists(LEASE_SOCKET):
                os.unlink(LEASE_SOCKET)
            self._socket.bind(LEASE_SOCKET)
        except OSError:
            pass  # The node then writes the file.

    def deadline_ns(self) -> int:
        """Return the deadline; 0 if the file cannot be read."""
        try:
            for _ in range(_DATAGRAM_COUNT_MAX):
                stored, sent = self._socket.recv(_DATAGRAM_SIZE_MAX_BYTES).split()
                self._sent = (int(stored), int(sent))
        except (OSError, ValueError):
            pass  # Normally there are no more.
        try:
            with open(LEASE_FILE, "rb") as file:
                stored_ns = int(file.read(32))
        except (OSError, ValueError):
            return 0
        return self._sent[1] if stored_ns == self._sent[0] else stored_ns


class Shutdown:
    """Asks the guest to shut down, with the messages in a file. Never blocks.

    While the node is connected to the agent's socket, this connection is queued, and its bytes are delivered whenever the node
    disconnects. So the request itself is sent only after the guest has responded to a harmless handshake.
    """

    def __init__(self, hypervisor_pid: int, file: str) -> None:
        self.is_asked = False
        self._pid, self._file = hypervisor_pid, file
        self._socket: socket.socket | None = None
        self._messages: list[bytes] = []

    def advance(self, left_ns: int) -> None:
        """Do the next step, if less time is left than the file's first line says."""
        try:
            if left_ns < self.grace_ns():
                self._talk()
                return
        except BlockingIOError:
            return
        except (OSError, ValueError, IndexError):
            pass  # The next call retries, and the deadline applies in any case.
        self.close()

    def close(self) -> None:
        """Disconnect from the agent's socket."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def grace_ns(self) -> int:
        """Return the file's first line; 0 if it cannot be read."""
        try:
            with open(self._file, "rb", buffering=0) as file:
                return int(file.read(32).partition(b"\n")[0])
        except (OSError, ValueError):
            return 0

    def _talk(self) -> None:
        if self._socket is None:
            with open(self._file) as file:
                _, path, *messages = file.read().split("\n")
            self._messages = [bytes.fromhex(message) for message in messages]
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            # The hypervisor owns that directory, and could have linked the name to any socket.
            is_connected = self._socket.connect_ex(path) == 0
            peer = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4)
            if not is_connected or int.from_bytes(peer, sys.byteorder) != self._pid:
                raise ConnectionError
        elif not self._socket.recv(_READ_SIZE_BYTES):
            raise ConnectionError
        if len(self._messages) == 1 and self._file == SHUTDOWN_FILE:
            os.close(os.open(ASKED_FILE, os.O_WRONLY | os.O_CREAT, 0o600))
        if self._messages:
            self._socket.sendall(self._messages.pop(0))
            self.is_asked = not self._messages


class Stop:
    """Shuts the guest down after a signal."""

    def __init__(self) -> None:
        self._signalled_ns = self._asked_ns = self._polled_ns = 0
        for number in (signal.SIGTERM, signal.SIGURG):
            signal.signal(number, self._note_signal)

    def _note_signal(self, *_: object) -> None:
        self._signalled_ns = self._signalled_ns or _now_ns()

    def is_wanted(self, hypervisor_pid: int) -> bool:
        """Whether the guard has had a signal, or the hypervisor has a blocked SIGTERM."""
        if _now_ns() - self._polled_ns >= _PENDING_POLL_S * _NS_PER_S:
            self._polled_ns = _now_ns()
            try:
                with open(f"/proc/{hypervisor_pid}/status", "rb") as file:
                    if int(file.read().partition(b"\nShdPnd:")[2].split()[0], 16) >> (signal.SIGTERM - 1) & 1:
                        self._note_signal()
            except (OSError, ValueError, IndexError):
                pass  # It has exited.
        return bool(self._signalled_ns)

    def advance(self, shutdown: Shutdown) -> bool:
        """Do the next step. Return False once the guest's time is over."""
        if self._asked_ns:
            return _now_ns() < self._asked_ns + shutdown.grace_ns()
        shutdown.advance(0)
        if shutdown.is_asked:
            self._asked_ns = _now_ns()
        return shutdown.is_asked or _now_ns() < self._signalled_ns + STOP_RESPONSE_S * _NS_PER_S


def _now_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def main() -> None:
    """Start the hypervisor and enforce its deadline."""
    # The parent packages import nothing.
    sys.path.append(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))
    from formation.core.linux.syscalls import forbid_io_uring, pidfd_open
    from formation.vmm.sandbox.serial_port import OUTPUT_PIPE, SerialPort

    # An ignored SIGCHLD is inherited, and makes the kernel discard the exit status of every child.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid_fd, end = int(sys.argv[1]), sys.argv.index("--")
    options, argv = sys.argv[2:end], sys.argv[end + 1 :]
    guard_pid = os.getpid()
    ready_fd, is_ready_fd = os.pipe()
    held_fd, go_fd = os.pipe()
    try:
        sandbox = _sandbox(options) if options else None
        stop = Stop()
        port = SerialPort() if os.path.exists(OUTPUT_PIPE) else None
        child = os.fork()
        if child == 0:
            os.close(go_fd)
            os.dup2(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC), 0)
            apply_limits(may_enable_dumps=sandbox is not None and sandbox.may_enable_dumps)
            if sandbox is None or not sandbox.has_huge_pages:
                # The host would fill the small blocks that a guest returns again, to make huge pages of them.
                ctypes.CDLL(None).prctl(_PR_SET_THP_DISABLE, 1, 0, 0, 0)
            if sandbox is not None:
                sandbox.enter()
            if os.path.basename(argv[0]).startswith("qemu"):
                # It bypasses seccomp filters and is a large attack surface. QEMU 10.2 and later use it if they can.
                forbid_io_uring()
                # QEMU would exit at once. Blocked, the signal stays pending, where the guard sees it.
                signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM,))
            _hold_to_guard()
            os.write(is_ready_fd, b"+")
            # End of file means that the guard died before PR_SET_PDEATHSIG took effect.
            if os.read(held_fd, 1) != b"+":
                os._exit(_FAILED_STATUS)
            if port is not None:
                port.attach()
    except OSError as exc:
        os.write(pid_fd, f"{exc.strerror} {exc.filename or ''}".strip().encode() + b"\n")
        os._exit(_FAILED_STATUS)
    if child == 0:
        _become(argv, fd_max=max(held_fd, pid_fd), tap_fd=sandbox.tap_fd if sandbox is not None else -1)
    os.close(held_fd)
    os.close(is_ready_fd)
    if sandbox is not None and sandbox.tap_fd >= 0:
        os.close(sandbox.tap_fd)
    if port is not None:
        port.detach()
    if os.read(ready_fd, 1) != b"+":
        os.waitpid(child, 0)
        if sandbox is not None:
            sandbox.drop()
        os._exit(_FAILED_STATUS)
    pidfd = pidfd_open(child)
    # Leave session and terminal signals to the hypervisor; the guard exits when it does.
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    lease = Lease(sandbox)
    os.write(pid_fd, b"%d\n" % child)
    os.close(pid_fd)
    try:
        os.write(go_fd, os.read(0, 1))
    except BrokenPipeError:
        pass  # The node has already killed the child.
    os.close(go_fd)
    # Close our copy of stderr, so that only the hypervisor holds the pipe.
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(null, 1)
    os.dup2(null, 2)
    ended = select.poll()
    ended.register(pidfd, select.POLLIN)
    # Kill the VM if a helper exits, so that it does not appear healthy.
    servers = sandbox.servers if sandbox is not None else []
    for pid in servers:
        ended.register(pidfd_open(pid), select.POLLIN)
    if sandbox is not None and sandbox.supervisor is not None:
        ended.register(pidfd_open(sandbox.supervisor.pid), select.POLLIN)
    if sandbox is not None and sandbox.uplink:
        os.close(sandbox.alive_fd)
        ended.register(sandbox.ended_fd, select.POLLIN)
    for_lease, for_signal = Shutdown(child, SHUTDOWN_FILE), Shutdown(child, STOP_FILE)
    while not ended.poll(POLL_S * 1000) and (left_ns := lease.deadline_ns() - _now_ns()) > 0:
        if for_lease.is_asked or not stop.is_wanted(child):
            for_lease.advance(left_ns)
        else:
            for_lease.close()
            if not stop.advance(for_signal):
                break
        if port is not None:
            port.trim()
    if servers and ended.poll(0):
        # Servers also exit when the hypervisor begins to.
        select.select([pidfd], [], [], EXIT_GRACE_S)
    # The child has not been reaped, so its pid is not reused. The signal does not change the status of an exited child.
    os.kill(child, signal.SIGKILL)
    if sandbox is not None:
        sandbox.end_rest(pidfd)
    _, status = os.waitpid(child, 0)
    if sandbox is not None:
        sandbox.drop()
    if os.WIFSIGNALED(status):
        if os.WTERMSIG(status) != signal.SIGKILL:
            signal.signal(os.WTERMSIG(status), signal.SIG_DFL)
        os.kill(guard_pid, os.WTERMSIG(status))
    os._exit(os.WEXITSTATUS(status))


def _sandbox(options: list[str]) -> "Sandbox":
    """Parse and prepare the sandbox. Its modules are imported only here."""
    from formation.vmm.sandbox.confine import Sandbox

    kind = Sandbox
    if options[0].startswith("runtime="):
        from formation.vmm.sandbox.host_machine import HostSandbox

        kind = HostSandbox
    sandbox = kind.parse(options)
    sandbox.prepare(apply_limits)
    return sandbox


def apply_limits(*, may_enable_dumps: bool = False) -> None:
    """Set limits and priorities, before switching to a user who may not."""
    # A crash must not write a guest's memory to the disk.
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1] if may_enable_dumps else 0))
    # Each connection of the guest is a socket here, and a shell allows only 1024 open files.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILE_COUNT)), hard))
    # When memory runs out, the kernel should kill a guest before the node.
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("500")
    os.nice(NICE)
    if os.getsid(0) != os.getppid():
        return  # A sandbox test, which runs in the node's own session.
    try:
        # With autogroups, the kernel divides CPU time between sessions first.
        with open("/proc/self/autogroup", "w") as file:
            file.write(str(NICE))
    except OSError:
        pass  # No autogroups, or the kernel's rate limit for unprivileged users.


def _hold_to_guard() -> None:
    """Ask to be killed with the guard. This survives exec, but must be repeated after a change of user."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def _become(argv: list[str], *, fd_max: int, tap_fd: int) -> None:
    if tap_fd >= 0:
        os.dup2(tap_fd, TAP_FD)
    first_closed_fd = TAP_FD + 1 if tap_fd >= 0 else TAP_FD
    os.closerange(first_closed_fd, max(fd_max, tap_fd) + 1)
    # The hypervisor does not need systemd's socket.
    os.environ.pop("XDG_RUNTIME_DIR", None)
    if os.path.exists(BASE_LIBRARY):
        os.environ["LD_PRELOAD"] = BASE_LIBRARY
    try:
        os.execvp(argv[0], argv)
    except OSError as exc:
        os.write(2, f"{argv[0]}: {exc.strerror}\n".encode())
    finally:
        os._exit(_FAILED_STATUS)


if __name__ == "__main__":
    main()
