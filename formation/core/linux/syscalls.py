"""Linux system calls that Python does not wrap: namespaces, mounts, capabilities and Landlock.

Builds of Python for old C libraries, such as conda-forge's, also lack the wrappers for pidfds and memfds.

The sandboxes for hypervisors, build steps and the ingress use these. Every VM start waits for this module to load, so import
only cheap standard modules here.
"""

import ctypes
import os
import struct
import sys

from formation.core.linux.architecture import host_architecture

CLONE_NEWNS = 0x20000
CLONE_NEWCGROUP = 0x2000000
CLONE_NEWUTS = 0x4000000
CLONE_NEWIPC = 0x8000000
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
MS_READ_ONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC = 1, 2, 4, 8
MS_REMOUNT, MS_BIND = 0x20, 0x1000
MS_REC, MS_PRIVATE, MS_SLAVE = 0x4000, 0x40000, 0x80000
MNT_DETACH = 2
TCP_NOTSENT_LOWAT = 25
_MFD_CLOEXEC = 1
_SYNC_FILE_RANGE_WRITE = 2
PR_SET_PDEATHSIG, PR_SET_DUMPABLE, PR_SET_KEEPCAPS, PR_CAPBSET_DROP, PR_SET_NO_NEW_PRIVS = 1, 4, 8, 24, 38
# These numbers are the same on all supported architectures.
_SYS_LANDLOCK_CREATE, _SYS_LANDLOCK_ADD, _SYS_LANDLOCK_RESTRICT = 444, 445, 446
_SYS_PIDFD_SEND_SIGNAL, _SYS_PIDFD_OPEN, _SYS_PIDFD_GETFD = 424, 434, 438
_SYS_IO_URING_SETUP, _SYS_OPENAT2 = 425, 437
_AT_FDCWD = -100
_RESOLVE_NO_SYMLINKS, _RESOLVE_BENEATH = 4, 8
_PR_SET_SECCOMP, _SECCOMP_FILTER = 22, 2
_ENOSYS = 38
_LANDLOCK_VERSION = 1
LANDLOCK_ABSTRACT_SOCKETS, LANDLOCK_SIGNALS = 1, 2
"""Landlock scopes: connecting to other processes' abstract Unix sockets, and signalling other processes."""
LANDLOCK_WITH_SCOPES = 6
"""The first Landlock ABI version with scopes (Linux 6.12)."""
_CAPABILITY_VERSION = 0x20080522
# More than any kernel defines. The loop ends at the first unknown capability.
_CAPABILITY_COUNT_MAX = 64

libc = ctypes.CDLL(None, use_errno=True)


class FilterProgram(ctypes.Structure):
    """A classic BPF program for sockets and seccomp (struct sock_fprog), which keeps its instructions alive.

    Each step is (opcode, jump if true, jump if false, operand).
    """

    _fields_ = (("count", ctypes.c_ushort), ("code", ctypes.c_char_p))

    def __init__(self, *steps: "tuple[int, int, int, int]") -> None:
        super().__init__(len(steps), b"".join(struct.pack("=HBBI", *step) for step in steps))


def call(name: str, *arguments: object) -> None:
    """Call a libc function, and raise OSError unless it returns 0."""
    if getattr(libc, name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


def syscall(number: int, *arguments: object) -> int:
    """Make a system call by number. The last argument is not passed on; it names the object in the OSError on failure."""
    result = int(libc.syscall(ctypes.c_long(number), *arguments[:-1]))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{arguments[-1]}: {os.strerror(ctypes.get_errno())}")
    return result


def install_seccomp(program: FilterProgram) -> None:
    """Filter the system calls of this process and its descendants."""
    call("prctl", _PR_SET_SECCOMP, _SECCOMP_FILTER, ctypes.byref(program), 0, 0)


def forbid_io_uring() -> None:
    """Make io_uring look absent to this process and its descendants. Raises OSError if the kernel lacks seccomp."""
    program = FilterProgram(
        (0x20, 0, 0, 0),  # A = the call's number
        (0x15, 0, 1, _SYS_IO_URING_SETUP),
        (0x06, 0, 0, 0x5_0000 | _ENOSYS),  # fail
        (0x06, 0, 0, 0x7FFF_0000),  # allow
    )
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    install_seccomp(program)


def pidfd_open(pid: int) -> int:
    """Return a close-on-exec descriptor for a process. Raises `ProcessLookupError` if there is none."""
    return syscall(_SYS_PIDFD_OPEN, pid, 0, "pidfd_open")


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Return a close-on-exec copy of another process's descriptor. Needs the right to trace that process."""
    return syscall(_SYS_PIDFD_GETFD, pidfd, fd, 0, "pidfd_getfd")


def pidfd_send_signal(pidfd: int, signal_number: int) -> None:
    """Signal the process of a pidfd. Raises `ProcessLookupError` if it has been reaped."""
    syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, int(signal_number), None, 0, "pidfd_send_signal")


def memfd_create(name: str) -> int:
    """Return a close-on-exec descriptor for a new file in memory."""
    fd = int(libc.memfd_create(name.encode(), _MFD_CLOEXEC))
    if fd < 0:
        raise OSError(ctypes.get_errno(), f"memfd_create: {os.strerror(ctypes.get_errno())}")
    return fd


def open_directory(path: str) -> int:
    """Return an `O_PATH` descriptor of a directory. Symbolic links are errors, because others may control its parents."""
    return _open_path(_AT_FDCWD, os.fsencode(path), os.O_DIRECTORY, _RESOLVE_NO_SYMLINKS)


def open_real_path(path: str) -> int:
    """The same for a file of any type."""
    return _open_path(_AT_FDCWD, os.fsencode(path), 0, _RESOLVE_NO_SYMLINKS)


def open_beneath(directory_fd: int, path: bytes) -> int:
    """Return an `O_PATH` descriptor of what is below a directory, without following symbolic links or leaving it."""
    return _open_path(directory_fd, path, 0, _RESOLVE_NO_SYMLINKS | _RESOLVE_BENEATH)


def _open_path(directory_fd: int, path: bytes, flags: int, resolve: int) -> int:
    how = (ctypes.c_uint64 * 3)(os.O_PATH | os.O_CLOEXEC | flags, 0, resolve)
    return syscall(_SYS_OPENAT2, directory_fd, path, ctypes.byref(how), ctypes.sizeof(how), "open")


class reaching_as:  # noqa: N801 - a context manager; importing `contextlib` is too slow
    """Gives this thread of a root process only a user's rights to files. Does nothing for other processes."""

    def __init__(self, user: int, groups: "tuple[int, ...]") -> None:
        self._wanted = (user, groups[0], groups) if user and not os.geteuid() else None
        self._own = (0, os.getegid(), tuple(os.getgroups()))

    def __enter__(self) -> None:
        if self._wanted:
            self._become(*self._wanted)

    def __exit__(self, *_: object) -> None:
        if self._wanted:
            self._become(*self._own)

    def _become(self, user: int, group: int, groups: "tuple[int, ...]") -> None:
        # The C library would change the groups of all threads.
        syscall(host_architecture().calls["setgroups"], len(groups), (ctypes.c_uint32 * len(groups))(*groups), "setgroups")
        libc.setfsgid(group)
        libc.setfsuid(user)
        if libc.setfsuid(-1) & 0xFFFF_FFFF != user:
            raise OSError(1, "setfsuid: Operation not permitted")


def die_with_parent() -> None:
    """Have this process killed when its parent thread exits. Changing the user id clears this setting."""
    call("prctl", PR_SET_PDEATHSIG, 9, 0, 0, 0)


def enter_user_namespace(others: int = 0, *, is_root: bool) -> None:
    """Enter a new user namespace that maps only the current user, with all capabilities in it.

    Args:
      others: `CLONE_NEW…` flags for further namespaces, which the user namespace owns.
      is_root: map the user to root, which keeps the capabilities across exec. Otherwise the user keeps its ids.
    """
    user, group = os.getuid(), os.getgid()
    # A process that changed its user is not dumpable: it cannot write its id maps, and its user cannot inspect it.
    call("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0)
    call("unshare", CLONE_NEWUSER | others)
    maps = (("uid_map", f"{0 if is_root else user} {user} 1"), ("gid_map", f"{0 if is_root else group} {group} 1"))
    for name, text in (("setgroups", "deny"), *maps):
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)


def enter_root() -> None:
    """Make the working directory, which must be a mount point, the root, and detach all other mounts."""
    call("pivot_root", b".", b".")
    call("umount2", b".", MNT_DETACH)
    os.chdir("/")


def drop_bounding_set(*, kept: "frozenset[int]" = frozenset()) -> None:
    """Drop all capabilities except `kept` from the bounding set."""
    for number in range(_CAPABILITY_COUNT_MAX):
        if number not in kept and libc.prctl(PR_CAPBSET_DROP, number, 0, 0, 0):
            break


def set_capabilities(kept: "frozenset[int]", *, until_exec: "frozenset[int]" = frozenset()) -> None:
    """Set the effective, permitted and inheritable capabilities to `kept`, and add `until_exec` to the first two."""
    inherited, held = (sum(1 << number for number in numbers) for numbers in (kept, kept | until_exec))
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    # Effective, permitted and inheritable for capabilities 0 to 31, then for 32 to 63.
    words = (bits >> shift & 0xFFFF_FFFF for shift in (0, 32) for bits in (held, held, inherited))
    call("capset", ctypes.byref(header), ctypes.byref((ctypes.c_uint32 * 6)(*words)))


def landlock_version() -> int:
    """Return the kernel's Landlock ABI version; 0 or less if Landlock is unavailable."""
    return int(libc.syscall(ctypes.c_long(_SYS_LANDLOCK_CREATE), None, 0, _LANDLOCK_VERSION))


def restrict_files(handled: int, allowed: "list[tuple[str, int]]", *, scoped: int) -> None:
    """Permanently restrict file access for this process and its children. Requires `PR_SET_NO_NEW_PRIVS`.

    Args:
      handled: the LANDLOCK_ACCESS_FS_… rights to deny by default.
      allowed: (path, rights granted at and below that path).
      scoped: `LANDLOCK_ABSTRACT_SOCKETS` and `LANDLOCK_SIGNALS`; ignored if the kernel has no scopes.

    Raises:
      OSError: the kernel lacks Landlock or these rights, or a path does not exist.
    """
    # struct landlock_ruleset_attr: handled_access_fs, handled_access_net, scoped.
    rules = (ctypes.c_uint64 * 3)(handled, 0, scoped)
    size_bytes = 24 if landlock_version() >= LANDLOCK_WITH_SCOPES else 8
    rules_fd = syscall(_SYS_LANDLOCK_CREATE, ctypes.byref(rules), size_bytes, 0, "landlock")
    for path, access in allowed:
        path_fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
        # struct landlock_path_beneath_attr, packed: allowed_access, parent_fd.
        rule = access.to_bytes(8, sys.byteorder) + path_fd.to_bytes(4, sys.byteorder)
        syscall(_SYS_LANDLOCK_ADD, rules_fd, 1, rule, 0, path)
        os.close(path_fd)
    syscall(_SYS_LANDLOCK_RESTRICT, rules_fd, 0, "landlock")
    os.close(rules_fd)


def start_writeback(fd: int) -> None:
    """Start writing a file's dirty pages without waiting for them. This is only a hint: a later fsync reports errors."""
    if hasattr(libc, "sync_file_range"):
        libc.sync_file_range(fd, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


class OwnedFd:
    """Closes a file descriptor at the end of a `with` block. It is a class, because `contextlib` is slow to import."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __enter__(self) -> int:
        return self._fd

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)
