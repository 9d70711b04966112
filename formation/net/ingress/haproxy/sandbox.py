"""Confines this process and then executes HAProxy in it. Arguments: node's pid, directory, descriptor count, program.

HAProxy gets no capabilities, and an id that owns nothing if the node runs as root. It can read its own directory and the
system's libraries. An attacker who takes it over cannot read the node's key or state, write files or start other programs.
Without Landlock in the kernel, file access is limited only by the user id.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
import sys
from pathlib import Path

from formation.core.linux.syscalls import (
    LANDLOCK_ABSTRACT_SOCKETS,
    LANDLOCK_SIGNALS,
    PR_SET_NO_NEW_PRIVS,
    PR_SET_PDEATHSIG,
    call,
    drop_bounding_set,
    landlock_version,
    restrict_files,
    set_capabilities,
)

# Neither Debian nor systemd assigns this id, and containers map it. `nobody` is shared with other daemons.
USER_ID = 65_533
LANDLOCK_WITH_SOCKETS = 9
"""The first Landlock ABI version that restricts connections to Unix sockets by path."""
# LANDLOCK_ACCESS_FS_…
_EXECUTE, _WRITE_FILE, _READ_FILE, _RESOLVE_UNIX = 1, 1 << 1, 1 << 2, 1 << 16
# All rights, by the ABI version that completes them: _REFER and _TRUNCATE in 3, _IOCTL_DEV and _RESOLVE_UNIX in 9.
_RIGHTS = {1: 0x1FFF, 3: 0x7FFF, LANDLOCK_WITH_SOCKETS: 0x1FFFF}
_LIBRARIES = ("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib")
_SYSTEM_FILES = ("/etc/ld.so.cache", "/etc/ssl/openssl.cnf", "/etc/pki/tls/openssl.cnf", "/usr/share/crypto-policies")
_PR_SET_PTRACER, _PR_SET_PTRACER_ANY = 0x59616D61, -1


def confine(program: Path, folder: Path) -> None:
    """Drop privileges permanently, except for reading `folder` and connecting to the Unix sockets below its parent.

    Raises:
      OSError: the kernel rejected a restriction.
    """
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    if (version := landlock_version()) >= 1:
        handled = _RIGHTS[max(known for known in _RIGHTS if known <= version)]
        rules = [(str(path), rights & handled) for path, rights in _allowed(program, folder) if path.exists()]
        restrict_files(handled, [rule for rule in rules if rule[1]], scoped=LANDLOCK_ABSTRACT_SOCKETS | LANDLOCK_SIGNALS)
    if not os.geteuid():
        drop_bounding_set()
        # A user namespace may map no other id. Its root is then the node's unprivileged user.
        with contextlib.suppress(OSError):
            os.setgroups([])
            os.setresgid(USER_ID, USER_ID, USER_ID)
            os.setresuid(USER_ID, USER_ID, USER_ID)
    set_capabilities(frozenset())


def _allowed(program: Path, folder: Path) -> list[tuple[Path, int]]:
    libraries = [*map(Path, _LIBRARIES), program.parent.parent / "lib"]
    loaders = [path for each in libraries for pattern in ("ld-*.so*", "*-linux-*/ld-*.so*") for path in each.glob(pattern)]
    return [
        (folder, _READ_FILE),
        (folder.parent, _RESOLVE_UNIX),
        (Path(os.devnull), _READ_FILE | _WRITE_FILE),
        *((path, _READ_FILE | _EXECUTE) for path in (program, *loaders)),
        *((path, _READ_FILE) for path in (*libraries, *map(Path, _SYSTEM_FILES))),
    ]


def main(node_pid: int, folder: Path, fd_count: int, program: Path, *arguments: str) -> None:
    """Execute the program with the first `fd_count` descriptors."""
    # Ctrl-C must reach only the node.
    os.setsid()
    _, file_count = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_count, file_count))
    # A core dump would contain the TLS keys.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.closerange(fd_count, file_count)
    os.chdir("/")
    confine(program, folder)
    # The next node process copies the listeners from this one, which Yama would allow only to an ancestor.
    with contextlib.suppress(OSError):
        call("prctl", _PR_SET_PTRACER, ctypes.c_long(_PR_SET_PTRACER_ANY), 0, 0, 0)
    # The signal starts HAProxy's `grace` period, so it exits by itself however the node ends.
    call("prctl", PR_SET_PDEATHSIG, int(signal.SIGUSR1), 0, 0, 0)
    if os.getppid() == node_pid:
        os.execve(program, (program.name, *arguments), {})


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]), *sys.argv[5:])
