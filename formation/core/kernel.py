"""Calls to Linux that Python has no names for: namespaces, mounts, capabilities, Landlock.

Whoever confines a process needs them: `vmm.confine` for hypervisors, `pack.confined_run` for steps of builds,
`net.ingress_rights` for the ingress. Rules: only the standard library's cheapest modules, for each start of a VM waits for this
file.
"""

import ctypes
import os
import struct
import sys

CLONE_NEWNS = 0x20000
CLONE_NEWCGROUP = 0x2000000
CLONE_NEWUTS = 0x4000000
CLONE_NEWIPC = 0x8000000
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
MS_READ_ONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC = 1, 2, 4, 8
MS_REMOUNT, MS_BIND = 0x20, 0x1000
MS_REC, MS_PRIVATE = 0x4000, 0x40000
MNT_DETACH = 2
PR_SET_PDEATHSIG, PR_SET_DUMPABLE, PR_SET_KEEPCAPS, PR_CAPBSET_DROP, PR_SET_NO_NEW_PRIVS = 1, 4, 8, 24, 38
# The same number on every architecture that we run on.
_SYS_LANDLOCK_CREATE, _SYS_LANDLOCK_ADD, _SYS_LANDLOCK_RESTRICT = 444, 445, 446
_LANDLOCK_VERSION = 1
LANDLOCK_ABSTRACT_SOCKETS, LANDLOCK_SIGNALS = 1, 2
"""What a process does to others: it connects to their abstract unix sockets, it signals them."""
LANDLOCK_WITH_SCOPES = 6
"""Linux 6.12: the first version that keeps a process from these, which belong to no folder."""
_CAPABILITY_VERSION = 0x20080522
# More than any kernel has; the first one that it does not know ends the loop.
_CAPABILITY_COUNT_MAX = 64

libc = ctypes.CDLL(None, use_errno=True)


class FilterProgram(ctypes.Structure):
    """Classic BPF as sockets and seccomp take it (struct sock_fprog); it keeps the steps alive to which it points.

    Args:
      steps: (operation, jump if true, jump if false, operand) each.
    """

    _fields_ = (("count", ctypes.c_ushort), ("code", ctypes.c_char_p))

    def __init__(self, *steps: "tuple[int, int, int, int]") -> None:
        super().__init__(len(steps), b"".join(struct.pack("=HBBI", *step) for step in steps))


def call(name: str, *arguments: object) -> None:
    """A function of the C library that returns 0.

    Raises:
      OSError: it does not; names it.
    """
    if getattr(libc, name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


def syscall(number: int, *arguments: object) -> int:
    """A system call by its number. The last argument is the path that it is about.

    Raises:
      OSError: it failed; names the path.
    """
    result = int(libc.syscall(ctypes.c_long(number), *arguments[:-1]))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{arguments[-1]}: {os.strerror(ctypes.get_errno())}")
    return result


def hold_to_parent() -> None:
    """Be killed with the thread that started this process; a change of user undoes it."""
    call("prctl", PR_SET_PDEATHSIG, 9, 0, 0, 0)


def enter_user_namespace(others: int = 0, *, is_root: bool) -> None:
    """Go into a new user namespace in which there is nobody else, with all rights there.

    Args:
      others: `CLONE_NEW…`, namespaces that are made with it and belong to it.
      is_root: whether this user is root there, whose programs keep those rights; else it is who it is here.
    """
    user, group = os.getuid(), os.getgid()
    # Who changed its user may not write its own maps before that; and its user could not look after it any more.
    call("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0)
    call("unshare", CLONE_NEWUSER | others)
    maps = (("uid_map", f"{0 if is_root else user} {user} 1"), ("gid_map", f"{0 if is_root else group} {group} 1"))
    for name, text in (("setgroups", "deny"), *maps):
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)


def enter_root() -> None:
    """Make the working directory, a mount point, the root of this process's own mount namespace; nothing else is left in it."""
    call("pivot_root", b".", b".")
    call("umount2", b".", MNT_DETACH)
    os.chdir("/")


def drop_bounding_set(*, kept: "frozenset[int]" = frozenset()) -> None:
    """Nobody that this process becomes or starts can have other capabilities than these."""
    for number in range(_CAPABILITY_COUNT_MAX):
        if number not in kept and libc.prctl(PR_CAPBSET_DROP, number, 0, 0, 0):
            break


def set_capabilities(kept: "frozenset[int]") -> None:
    """Have these, of what this process has, and hand them on."""
    bits = sum(1 << number for number in kept)
    low, high = bits & 0xFFFF_FFFF, bits >> 32
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    # Effective, permitted, inheritable; then the same of those beyond 31.
    call("capset", ctypes.byref(header), ctypes.byref((ctypes.c_uint32 * 6)(low, low, low, high, high, high)))


def landlock_version() -> int:
    """0 or less: the kernel has none."""
    return int(libc.syscall(ctypes.c_long(_SYS_LANDLOCK_CREATE), None, 0, _LANDLOCK_VERSION))


def restrict_files(handled: int, allowed: "list[tuple[str, int]]", *, scoped: int) -> None:
    """Take rights to files from this process and all that it starts, for good. It needs `PR_SET_NO_NEW_PRIVS` before.

    Args:
      handled: LANDLOCK_ACCESS_FS_…: what it may do only where it is allowed to.
      allowed: (folder or file, what it may do there and below).
      scoped: `LANDLOCK_ABSTRACT_SOCKETS`, `LANDLOCK_SIGNALS`: what it may not do to others at all, where the kernel knows that.

    Raises:
      OSError: the kernel has no Landlock, or not these rights; or there is no such folder.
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
