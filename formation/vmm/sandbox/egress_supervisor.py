"""Egress filtering without BPF privileges: a supervisor process checks each address through seccomp.

The rules are those of the BPF filter, except that ICMP is checked too, and an unreadable address is denied. This confines a
guest but not a compromised hypervisor, which could use other system calls or change an address after the check.

A seccomp filter suspends the three calls in which libslirp uses an address (`connect`, `sendto`, `recvfrom`) until the
supervisor responds. The supervisor reads the address from the caller's memory, or peeks at the sender of a waiting datagram.
TCP payload and mesh traffic bypass it. It is a separate process because nothing may block the guard.

Source: seccomp_unotify(2), with its notes on SECCOMP_USER_NOTIF_FLAG_CONTINUE.
"""

import array  # noqa: F401 - `socket.send_fds` would load it in the room, where it cannot be found
import ctypes
import errno
import fcntl
import os
import select
import signal
import socket
import struct
import time

from formation.core.linux.architecture import NATIVE
from formation.core.linux.syscalls import FilterProgram, die_with_parent, libc, pidfd_open, syscall
from formation.vmm.sandbox import cgroup
from formation.vmm.sandbox.egress import HEARD_COUNT_MAX, HEARD_S, SUSPENDED_FILE

_SYS_SECCOMP, _SYS_CONNECT, _SYS_SENDTO, _SYS_RECVFROM = (
    NATIVE.calls[name] for name in ("seccomp", "connect", "sendto", "recvfrom")
)
_SYS_PIDFD_GETFD = 438
_SET_MODE_FILTER, _NEW_LISTENER = 1, 8
_NOTIF_RECV, _NOTIF_SEND, _CONTINUE = 0xC050_2100, 0xC018_2101, 1
# struct seccomp_notif: id, thread, system call number, arguments. struct seccomp_notif_resp: id, error, flags.
_NOTIFICATION, _RESPONSE = struct.Struct("=QI4xi12x6Q"), struct.Struct("=Q8xiI")
# The beginning of a struct sockaddr_in: family, port, address.
_ADDRESS = struct.Struct("=HHI")
_PEEK = socket.MSG_PEEK | socket.MSG_DONTWAIT
_FILTER = FilterProgram(
    (0x20, 0, 0, 0),  # A = the call's number
    (0x15, 6, 0, _SYS_CONNECT),
    (0x15, 1, 0, _SYS_SENDTO),
    (0x15, 0, 5, _SYS_RECVFROM),
    (0x20, 0, 0, 48),  # A = each half of the fifth argument, which is null for `send` and `recv`
    (0x15, 0, 2, 0),
    (0x20, 0, 0, 52),
    (0x15, 1, 0, 0),
    (0x06, 0, 0, 0x7FC0_0000),  # notify the supervisor
    (0x06, 0, 0, 0x7FFF_0000),  # allow
)

Endpoint = tuple[int, int]
"""(IPv4 address, port)."""


class EgressPolicy:
    """Decides where one VM may connect and send to, by rules in the format of `egress.restrict`. Does no I/O."""

    def __init__(self, rules: list[str]) -> None:
        self._rules = [tuple(map(int, rule.split("/"))) for rule in rules]
        self._heard_until_s: dict[Endpoint, float] = {}

    def may_connect(self, place: Endpoint) -> bool:
        """Apply the first matching rule."""
        for address, mask, port, passes in self._rules:
            if place[0] & mask == address and port in (0, place[1]):
                return bool(passes)
        return True

    def may_send(self, place: Endpoint, *, now_s: float) -> bool:
        """Like `may_connect`, but also allow replies to recent senders."""
        return now_s < self._heard_until_s.get(place, now_s) or self.may_connect(place)

    def note_heard(self, place: Endpoint, *, now_s: float) -> None:
        """Record the sender of a datagram."""
        self._heard_until_s.pop(place, None)
        self._heard_until_s[place] = now_s + HEARD_S
        if len(self._heard_until_s) > HEARD_COUNT_MAX:
            del self._heard_until_s[next(iter(self._heard_until_s))]


class Supervisor:
    """Forks the supervisor from the guard, before the guard unshares its namespaces. It dies with the guard.

    Args:
      rules: in the format of `egress.restrict`.
      place: the VM's cgroup, which is charged for the work; empty for none.
    """

    def __init__(self, rules: list[str], *, place: str) -> None:
        self._line, theirs = socket.socketpair()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                die_with_parent()
                # Like the guard, leave these signals to the hypervisor.
                signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
                # Close the guard's pipes, so that their readers do not wait for this process.
                os.closerange(0, theirs.fileno())
                os.closerange(theirs.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
                if place:
                    cgroup.join(place)
                _serve(socket.recv_fds(theirs, 1, 1)[1][0], EgressPolicy(rules))
            finally:
                os._exit(0)
        theirs.close()

    def submit(self) -> None:
        """Install the seccomp filter in this process and its descendants. Needs `PR_SET_NO_NEW_PRIVS`; raises `OSError`."""
        listener_fd = syscall(_SYS_SECCOMP, _SET_MODE_FILTER, _NEW_LISTENER, ctypes.byref(_FILTER), "seccomp")
        with self._line:
            socket.send_fds(self._line, [b"+"], [listener_fd])
        os.close(listener_fd)
        # Self-test: only a call that the supervisor allowed gets as far as EBADF.
        libc.connect(-1, _ADDRESS.pack(socket.AF_UNIX, 0, 0), _ADDRESS.size)
        if ctypes.get_errno() != errno.EBADF:
            raise OSError(0, "the egress supervisor may not read the hypervisor's memory (kernel.yama.ptrace_scope)")

    def end(self) -> None:
        """Kill the supervisor. Runs in the guard."""
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


def _serve(listener_fd: int, policy: EgressPolicy) -> None:
    """Respond to notifications until all filtered processes have exited."""
    poll = select.poll()
    poll.register(listener_fd, select.POLLIN)
    while poll.poll()[0][1] & select.POLLIN:
        try:
            key, thread, number, *arguments = _NOTIFICATION.unpack(
                fcntl.ioctl(listener_fd, _NOTIF_RECV, bytes(_NOTIFICATION.size))
            )
            error = _check_call(policy, thread=thread, number=number, arguments=arguments)
            fcntl.ioctl(listener_fd, _NOTIF_SEND, _RESPONSE.pack(key, -error, 0 if error else _CONTINUE))
        except (FileNotFoundError, InterruptedError):
            pass  # A signal interrupted the call.


def _check_call(policy: EgressPolicy, *, thread: int, number: int, arguments: list[int]) -> int:
    """Return the errno for a system call; 0 lets it continue."""
    if number == _SYS_RECVFROM:
        return _note_sender(policy, pid=thread, fd=arguments[0])
    family, place = _read_address(thread, at=arguments[1 if number == _SYS_CONNECT else 4])
    if family != socket.AF_INET:
        return 0 if family in (socket.AF_UNIX, socket.AF_NETLINK) else errno.EPERM
    may = policy.may_connect(place) if number == _SYS_CONNECT else policy.may_send(place, now_s=time.monotonic())
    return 0 if may and not os.access(SUSPENDED_FILE, os.F_OK) else errno.EPERM


def _read_address(thread: int, *, at: int) -> tuple[int, Endpoint]:
    """Return (family, endpoint); the family is AF_UNSPEC if the address cannot be read."""
    copy = ctypes.create_string_buffer(_ADDRESS.size)
    here, there = (struct.pack("PN", start, _ADDRESS.size) for start in (ctypes.addressof(copy), at))
    if libc.process_vm_readv(thread, here, 1, there, 1, 0) != _ADDRESS.size:
        return socket.AF_UNSPEC, (0, 0)
    return _parse_address(copy.raw)


def _note_sender(policy: EgressPolicy, *, pid: int, fd: int) -> int:
    """Record the sender of the waiting datagram. Returns a pending socket error, which peeking consumes, or 0."""
    try:
        pidfd = pidfd_open(pid)
    except OSError:
        return 0  # The process has exited, or this is not the main thread, in which libslirp receives.
    copy_fd = libc.syscall(ctypes.c_long(_SYS_PIDFD_GETFD), pidfd, ctypes.c_int(fd), 0)
    os.close(pidfd)
    if copy_fd < 0:
        return 0
    sender, size = ctypes.create_string_buffer(_ADDRESS.size), ctypes.c_uint32(_ADDRESS.size)
    has_failed = libc.recvfrom(copy_fd, None, 0, _PEEK, sender, ctypes.byref(size)) < 0
    os.close(copy_fd)
    if has_failed:
        return 0 if ctypes.get_errno() == errno.EAGAIN else ctypes.get_errno()
    family, place = _parse_address(sender.raw)
    if family == socket.AF_INET:
        policy.note_heard(place, now_s=time.monotonic())
    return 0


def _parse_address(data: bytes) -> tuple[int, Endpoint]:
    family, port, address = _ADDRESS.unpack(data)
    return family, (socket.ntohl(address), socket.ntohs(port))
