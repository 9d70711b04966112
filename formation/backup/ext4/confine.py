"""Executes a program that may use one open file, and nothing else of the host's.

The program runs as the file's owner, without capabilities or sockets. Where the kernel has Landlock, it can open only that file
and the system's libraries. No step needs a privilege, so the client is confined like the node.
"""

import os
import resource

from formation.core.linux import syscalls
from formation.core.linux.architecture import HOST

# e2fsck needs about 1 GiB for a full file system of 10 TiB.
MEMORY_MAX_BYTES = 4 << 30
_SYSTEM_PATHS = ("/usr", "/lib", "/lib64", "/etc/ld.so.cache", "/proc/self/mounts", "/dev/null", "/dev/urandom")
# LANDLOCK_ACCESS_FS_…: the 13 rights of version 1, and TRUNCATE of version 3.
_EXECUTE, _WRITE, _READ, _FIRST_RIGHTS, _TRUNCATE = 1, 2, 4, (1 << 13) - 1, 1 << 14


def execute(image: str, access: str, channel: str, program: str, *arguments: str) -> None:
    """Replace this process with the program. Raises `OSError`.

    Args:
      access: `r` or `rw`.
      channel: the descriptor for `paging.offer_listener`; empty if the image is complete.
    """
    status = os.stat(image)
    if resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))
    syscalls.call("prctl", syscalls.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    if channel:
        from formation.backup.ext4.paging import offer_listener

        offer_listener(int(channel))
    if (version := syscalls.landlock_version()) > 0:
        allowed = [(path, _READ | _EXECUTE) for path in (*_SYSTEM_PATHS, program) if os.path.exists(path)]
        allowed.append((image, _READ | _WRITE if access == "rw" else _READ))
        syscalls.restrict_files(_FIRST_RIGHTS | (_TRUNCATE if version >= 3 else 0), allowed, scoped=syscalls.LANDLOCK_SIGNALS)
    _forbid_sockets()
    syscalls.drop_bounding_set()
    if os.geteuid() == 0 and (user := status.st_uid):
        os.setgroups([])
        os.setresgid(user, user, user)
        os.setresuid(user, user, user)
    syscalls.set_capabilities(frozenset())
    syscalls.die_with_parent()
    os.execv(program, (os.path.basename(program), *arguments, image))


def _forbid_sockets() -> None:
    syscalls.forbid_io_uring()
    if HOST is None:
        return
    program = syscalls.FilterProgram(
        (0x20, 0, 0, 4),  # A = the architecture
        (0x15, 0, 4, HOST.audit_number),
        (0x20, 0, 0, 0),  # A = the call's number
        (0x35, 2, 0, 0x4000_0000),  # the x32 interface
        (0x15, 1, 0, HOST.calls["socket"]),
        (0x15, 0, 1, HOST.calls["socketpair"]),
        (0x06, 0, 0, 0x5_0001),  # fail with EPERM
        (0x06, 0, 0, 0x7FFF_0000),  # allow
    )
    syscalls.install_seccomp(program)
