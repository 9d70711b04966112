"""Keeps the server of a host folder from creating setuid files, setgid files and devices.

A seccomp filter rejects the calls with such a mode. It cannot tell a file from a directory, whose setgid bit is common and
harmless, so it passes `chmod` to the server's parent. It also passes `syncfs`, which must reach each file system in the
folder. The import rules of `confine` apply.

Sources: seccomp_unotify(2); the system calls that both versions of virtiofsd permit themselves.
"""

import ctypes
import errno
import fcntl
import os
import struct

from formation.core.linux.architecture import NATIVE
from formation.core.linux.syscalls import OwnedFd, install_seccomp, syscall
from formation.vmm.sandbox import bpf, mounts

_CALLS = NATIVE.calls
_SET_MODE_FILTER, _NEW_LISTENER = 1, 8
_NOTIF_RECV, _NOTIF_SEND, _CONTINUE = 0xC050_2100, 0xC018_2101, 1
# struct seccomp_notif: id, thread, system call number, arguments. struct seccomp_notif_resp: id, error, flags.
_NOTIFICATION, _RESPONSE = struct.Struct("=QI4xi12x6Q"), struct.Struct("=Q8xiI")
_LOAD, _IF_EQUAL, _IF_ANY, _RETURN = 0x20, 0x15, 0x45, 0x06
_FAIL, _NOTIFY, _ALLOW = 0x5_0000, 0x7FC0_0000, 0x7FFF_0000
# S_ISUID and S_ISGID; the bit that S_IFCHR and S_IFBLK have in common.
_SET_ID, _DEVICE = 0o6000, 0o020000
# For each call: the index of its mode, the forbidden bits, and what happens if one is set.
_MODES = {
    "fchmod": (1, _SET_ID, _NOTIFY),
    "fchmodat": (2, _SET_ID, _NOTIFY),
    "openat": (3, _SET_ID, _FAIL | errno.EPERM),
    "open": (2, _SET_ID, _FAIL | errno.EPERM),
    "creat": (1, _SET_ID, _FAIL | errno.EPERM),
    "chmod": (1, _SET_ID, _FAIL | errno.EPERM),
    "mknodat": (2, _SET_ID | _DEVICE, _FAIL | errno.EPERM),
    "mknod": (1, _SET_ID | _DEVICE, _FAIL | errno.EPERM),
}
# A filter cannot read the mode of openat2, and callers fall back to the older calls. virtiofsd would drop the groups through
# which its user reaches the folder, so setgroups succeeds without an effect.
_RESULTS = {"openat2": errno.ENOSYS, "fchmodat2": errno.ENOSYS, "setgroups": 0}
_NAME_SIZE_MAX_BYTES = 16
# The filter applies to the parent too, which would wait for itself. It marks its own `syncfs` with this unused argument.
_OWN_CALL = 0x5359_4E43


def restrict() -> int:
    """Filter this process and its descendants, and return the descriptor for `answer`. Raises `OSError`."""
    steps: list[bpf.ClassicStep] = [(_LOAD, 0)]
    for name, number in _CALLS.items():
        if name in _RESULTS:
            steps += _for_call(number, [(_RETURN, _FAIL | _RESULTS[name])])
        elif name == "syncfs":
            steps += _for_call(number, _notify_unless_own())
        elif name in _MODES:
            index, bits, action = _MODES[name]
            steps += _for_call(number, _check_mode(index, bits=bits, action=action))
    program = bpf.assemble_classic([*steps, (_RETURN, _ALLOW)])
    return syscall(_CALLS["seccomp"], _SET_MODE_FILTER, _NEW_LISTENER, ctypes.byref(program), "seccomp")


def skip_set_id_by_path() -> None:
    """Let a `chmod` by path that would set either bit succeed without an effect. Raises `OSError`."""
    steps: list[bpf.ClassicStep] = [(_LOAD, 0)]
    for name, index in (("chmod", 1), ("fchmodat", 2), ("fchmodat2", 2)):
        if name in _CALLS:
            steps += _for_call(_CALLS[name], _check_mode(index, bits=_SET_ID, action=_FAIL))
    install_seccomp(bpf.assemble_classic([*steps, (_RETURN, _ALLOW)]))


def _for_call(number: int, steps: list[bpf.ClassicStep]) -> list[bpf.ClassicStep]:
    """Run the steps, which end with a result, if the loaded call has this number."""
    other = bpf.Label("other call")
    return [(_IF_EQUAL, number, bpf.NEXT, other), *steps, other]


def _check_mode(index: int, *, bits: int, action: int) -> list[bpf.ClassicStep]:
    """End with the action if the argument at `index` has any of the bits, and otherwise allow the call."""
    allow = bpf.Label("allow")
    return [_load_argument(index), (_IF_ANY, bits, bpf.NEXT, allow), (_RETURN, action), allow, (_RETURN, _ALLOW)]


def _notify_unless_own() -> list[bpf.ClassicStep]:
    allow = bpf.Label("allow")
    return [_load_argument(1), (_IF_EQUAL, _OWN_CALL, allow, bpf.NEXT), (_RETURN, _NOTIFY), allow, (_RETURN, _ALLOW)]


def _load_argument(index: int) -> bpf.ClassicStep:
    """Load the lower half of an argument from struct seccomp_data."""
    return (_LOAD, 16 + 8 * index)


def answer(listener_fd: int, folder: str) -> None:
    """Let one waiting call continue: a `chmod` if it changes a directory, and a `syncfs` after those of the inner mounts."""
    try:
        key, thread, number, *arguments = _NOTIFICATION.unpack(fcntl.ioctl(listener_fd, _NOTIF_RECV, bytes(_NOTIFICATION.size)))
        if number == _CALLS["syncfs"]:
            error = _sync_inside(folder)
        else:
            fd = str(arguments[0] & 0xFFFF_FFFF) if number == _CALLS["fchmod"] else _read_name(thread, at=arguments[1])
            error = 0 if fd.isdigit() and os.path.isdir(f"/proc/{thread}/fd/{fd}") else errno.EPERM
        fcntl.ioctl(listener_fd, _NOTIF_SEND, _RESPONSE.pack(key, -error, 0 if error else _CONTINUE))
    except (FileNotFoundError, InterruptedError):
        pass  # A signal interrupted the call.


def _sync_inside(folder: str) -> int:
    """Write out the file systems that are mounted in the folder. Return the number of the last error, or 0."""
    error = 0
    for point in mounts.writable_points_below(folder):
        try:
            with OwnedFd(os.open(point, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)) as fd:
                syscall(_CALLS["syncfs"], fd, _OWN_CALL, "syncfs")
        except (PermissionError, FileNotFoundError):
            pass  # The server cannot get there either.
        except OSError as exc:
            error = exc.errno or errno.EIO
    return error


def _read_name(thread: int, *, at: int) -> str:
    """Return the path of an fchmodat. virtiofsd passes the number of a descriptor, relative to /proc/self/fd."""
    try:
        with open(f"/proc/{thread}/mem", "rb", buffering=0) as memory:
            return os.fsdecode(os.pread(memory.fileno(), _NAME_SIZE_MAX_BYTES, at).partition(b"\0")[0])
    except (OSError, OverflowError):
        return ""
