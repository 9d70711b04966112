"""Egress filtering without BPF privileges: a supervisor process checks each address through seccomp.

The rules are those of the BPF filter, except that ICMP is checked too, and an unreadable address is denied. This confines a
guest but not a compromised hypervisor, which could use other system calls or change an address after the check.

A seccomp filter suspends the three calls in which libslirp uses an address (`connect`, `sendto`, `recvfrom`) until the
supervisor responds. The supervisor reads the address from the caller's memory, or peeks at the sender of a waiting datagram.
TCP payload and mesh traffic bypass it. It is a separate process because nothing may block the guard.

To redirect a call, the supervisor overwrites its address, which libslirp has in a temporary variable. It receives the replies
to a redirected datagram itself, and hands them over with the address that the guest expects.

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
from formation.core.linux.syscalls import OwnedFd, die_with_parent, libc, pidfd_getfd, pidfd_open, syscall
from formation.vmm.sandbox import bpf, cgroup, egress
from formation.vmm.sandbox.egress import DENY, HEARD_COUNT_MAX, HEARD_S, PASS

_SYS_SECCOMP, _SYS_CONNECT, _SYS_SENDTO, _SYS_RECVFROM = (
    NATIVE.calls[name] for name in ("seccomp", "connect", "sendto", "recvfrom")
)
_SET_MODE_FILTER, _NEW_LISTENER = 1, 8
_NOTIF_RECV, _NOTIF_SEND, _NOTIF_ID_VALID, _CONTINUE = 0xC050_2100, 0xC018_2101, 0x4008_2102, 1
# struct seccomp_notif: id, thread, system call number, arguments. struct seccomp_notif_resp: id, result, error, flags.
_NOTIFICATION, _RESPONSE = struct.Struct("=QI4xi12x6Q"), struct.Struct("=QqiI")
# The beginning of a struct sockaddr_in: family, port, address.
_ADDRESS = struct.Struct("=HHI")
_ADDRESS_SIZE_BYTES, _DATAGRAM_SIZE_MAX_BYTES = 16, 65535
_PEEK = socket.MSG_PEEK | socket.MSG_DONTWAIT
_LOAD, _IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_CHECK_ADDRESS, _NOTIFY, _ALLOW = bpf.Label("check address"), bpf.Label("notify"), bpf.Label("allow")
_FILTER = bpf.assemble_classic(
    [
        (_LOAD, 0),  # the call's number
        (_IF_EQUAL, _SYS_CONNECT, _NOTIFY, bpf.NEXT),
        (_IF_EQUAL, _SYS_SENDTO, _CHECK_ADDRESS, bpf.NEXT),
        (_IF_EQUAL, _SYS_RECVFROM, _CHECK_ADDRESS, _ALLOW),
        _CHECK_ADDRESS,
        (_LOAD, 48),  # each half of the fifth argument, which is null for `send` and `recv`
        (_IF_EQUAL, 0, bpf.NEXT, _NOTIFY),
        (_LOAD, 52),
        (_IF_EQUAL, 0, _ALLOW, _NOTIFY),
        _NOTIFY,
        (_RETURN, 0x7FC0_0000),
        _ALLOW,
        (_RETURN, 0x7FFF_0000),
    ]
)

Endpoint = tuple[int, int]
"""(IPv4 address, port)."""


class EgressPolicy:
    """Decides where one VM may connect and send to, by rules in the format of `egress.restrict`. Does no I/O."""

    def __init__(self, rules: list[str]) -> None:
        self._rules = [tuple(map(int, rule.split("/"))) for rule in rules]
        self._heard_until_s: dict[Endpoint, float] = {}

    def verdict(self, place: Endpoint) -> int:
        """Apply the first matching rule."""
        for address, mask, port, verdict in self._rules:
            if place[0] & mask == address and port in (0, place[1]):
                return verdict
        return PASS

    def may_connect(self, place: Endpoint) -> bool:
        """Whether the rules pass or redirect a destination."""
        return self.verdict(place) != DENY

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
                _serve(socket.recv_fds(theirs, 1, 1)[1][0], _Filter(rules))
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


class _Call:
    """A suspended system call."""

    def __init__(self, listener_fd: int) -> None:
        self._listener_fd = listener_fd
        notification = fcntl.ioctl(listener_fd, _NOTIF_RECV, bytes(_NOTIFICATION.size))
        self._key, self.thread, self.number, *self.arguments = _NOTIFICATION.unpack(notification)
        self._address_at = self.arguments[1 if self.number == _SYS_CONNECT else 4]

    def finish(self, result: int | None) -> None:
        """Give the call a result, which is a negative errno for a failure. With None, the kernel carries it out."""
        fields = (0, 0, _CONTINUE) if result is None else (max(result, 0), min(result, 0), 0)
        fcntl.ioctl(self._listener_fd, _NOTIF_SEND, _RESPONSE.pack(self._key, *fields))

    def read_address(self) -> tuple[int, Endpoint]:
        """Return (family, endpoint); the family is AF_UNSPEC if the address cannot be read."""
        copy = ctypes.create_string_buffer(_ADDRESS.size)
        here, there = (struct.pack("PN", start, _ADDRESS.size) for start in (ctypes.addressof(copy), self._address_at))
        if libc.process_vm_readv(self.thread, here, 1, there, 1, 0) != _ADDRESS.size:
            return socket.AF_UNSPEC, (0, 0)
        return _parse_address(copy.raw)

    def write_address(self, address: int, port: int) -> bool:
        """Replace the call's address, and return whether that worked."""
        return self.write(self._address_at, _ADDRESS.pack(socket.AF_INET, socket.htons(port), socket.htonl(address)))

    def write(self, at: int, data: bytes) -> bool:
        """Write to the caller's memory. Raises `FileNotFoundError` if it no longer waits."""
        copy = ctypes.create_string_buffer(data)
        here, there = (struct.pack("PN", start, len(data)) for start in (ctypes.addressof(copy), at))
        fcntl.ioctl(self._listener_fd, _NOTIF_ID_VALID, struct.pack("=Q", self._key))
        return bool(libc.process_vm_writev(self.thread, here, 1, there, 1, 0) == len(data))


class _Filter:
    """Applies the VM's present rules to its calls. The results are as for `_Call.finish`."""

    def __init__(self, rules: list[str]) -> None:
        self._first_rules, self._policy, self._text = rules, EgressPolicy(rules), ""
        self._flows: dict[tuple[int, Endpoint], int] = {}
        """By descriptor and real destination, the address that the guest has sent to."""
        self._blocked_slots: dict[Endpoint, int] = {}

    def check(self, call: _Call) -> int | None:
        """Decide a call."""
        self._follow_rules()
        if call.number == _SYS_RECVFROM:
            return self._receive(call)
        family, place = call.read_address()
        if family != socket.AF_INET:
            return None if family in (socket.AF_UNIX, socket.AF_NETLINK) else -errno.EPERM
        if os.access(egress.SUSPENDED_FILE, os.F_OK) and not (
            call.number == _SYS_CONNECT and place in egress.read_servers(".")
        ):
            return -errno.EPERM
        self._flows.pop((call.arguments[0], place), None)
        verdict = self._policy.verdict(place)
        if verdict not in (DENY, PASS):
            return self._redirect(call, place, verdict)
        if verdict == PASS or (call.number == _SYS_SENDTO and self._policy.may_send(place, now_s=time.monotonic())):
            return None
        self._note_blocked(place)
        return -errno.EPERM

    def _follow_rules(self) -> None:
        try:
            with open(egress.RULES_FILE, "rb", buffering=0) as file:
                text = file.read().decode()
        except OSError:
            text = ""
        if text != self._text:
            self._policy, self._text = EgressPolicy(text.split() or self._first_rules), text

    def _redirect(self, call: _Call, place: Endpoint, target: int) -> int | None:
        if call.number == _SYS_SENDTO:
            self._flows[call.arguments[0], (target, place[1])] = place[0]
            if len(self._flows) > egress.REDIRECTED_COUNT_MAX:
                del self._flows[next(iter(self._flows))]
        return None if call.write_address(target, place[1]) else -errno.EPERM

    def _note_blocked(self, place: Endpoint) -> None:
        slots = self._blocked_slots
        slot = slots.pop(place, len(slots))
        slots[place] = slot if slot < egress.BLOCKED_COUNT_MAX else slots.pop(next(iter(slots)))
        try:
            with OwnedFd(os.open(egress.BLOCKED_FILE, os.O_WRONLY | os.O_CREAT, 0o600)) as fd:
                os.pwrite(fd, egress.BLOCKED_ENTRY.pack(*place, time.monotonic()), slots[place] * egress.BLOCKED_ENTRY.size)
        except OSError:
            pass  # A full disk must not end the filter.

    def _receive(self, call: _Call) -> int | None:
        """Record the sender of the waiting datagram. Peeking consumes a pending socket error, so that is returned."""
        try:
            with OwnedFd(pidfd_open(call.thread)) as pidfd:
                copy = OwnedFd(pidfd_getfd(pidfd, ctypes.c_int(call.arguments[0]).value))
        except OSError:
            return None  # The process has exited, or this is not the main thread, in which libslirp receives.
        sender, size = ctypes.create_string_buffer(_ADDRESS.size), ctypes.c_uint32(_ADDRESS.size)
        with copy as copy_fd:
            if libc.recvfrom(copy_fd, None, 0, _PEEK, sender, ctypes.byref(size)) < 0:
                return None if ctypes.get_errno() == errno.EAGAIN else -ctypes.get_errno()
            family, place = _parse_address(sender.raw)
            if family != socket.AF_INET:
                return None
            self._policy.note_heard(place, now_s=time.monotonic())
            original = self._flows.get((call.arguments[0], place))
            return None if original is None else _hand_over(call, copy_fd, (original, place[1]))


def _hand_over(call: _Call, fd: int, sender: Endpoint) -> int:
    """Carry out a `recvfrom`, but name another sender."""
    _, data_at, size_max_bytes, flags, _, address_size_at = call.arguments
    data = ctypes.create_string_buffer(min(size_max_bytes, _DATAGRAM_SIZE_MAX_BYTES))
    size: int = libc.recv(fd, data, len(data), flags & socket.MSG_PEEK | socket.MSG_DONTWAIT)
    if size < 0:
        return -ctypes.get_errno()
    has_address = call.write_address(*sender) and call.write(address_size_at, struct.pack("=I", _ADDRESS_SIZE_BYTES))
    return size if has_address and call.write(data_at, data.raw[:size]) else -errno.EFAULT


def _serve(listener_fd: int, filter_: _Filter) -> None:
    """Respond to notifications until all filtered processes have exited."""
    poll = select.poll()
    poll.register(listener_fd, select.POLLIN)
    while poll.poll()[0][1] & select.POLLIN:
        try:
            call = _Call(listener_fd)
            call.finish(filter_.check(call))
        except (FileNotFoundError, InterruptedError):
            pass  # A signal interrupted the call.


def _parse_address(data: bytes) -> tuple[int, Endpoint]:
    family, port, address = _ADDRESS.unpack(data)
    return family, (socket.ntohl(address), socket.ntohs(port))
