"""Makes the detached mounts through which an app on the host sees its shares and the host's system paths.

A share has the owners and the restrictions that its server would give a VM, so its files stay usable after a move between the
two. All functions block, and raise `OSError`. Source: mount_setattr(2).
"""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

from formation.core.linux.syscalls import CLONE_NEWUSER, MS_PRIVATE, MS_SLAVE, OwnedFd, open_real_path, reaching_as
from formation.vmm.hypervisor.hardware import Owners
from formation.vmm.sandbox.mounts import MAPS_OWNERS, NO_DEVICES, NO_SUID, READ_ONLY, clone

_HOLD_USER_NAMESPACE = f"import ctypes, os; ctypes.CDLL(None).unshare({CLONE_NEWUSER}); os.write(1, b'+'); os.read(0, 1)"


def clone_share(path: Path, owners: Owners, *, is_read_only: bool) -> int:
    """Return a mount of a shared directory or file. Later mounts on either side do not reach the other."""
    attributes = NO_SUID | NO_DEVICES | (READ_ONLY if is_read_only else 0)
    with reaching_as(owners.user, owners.groups):
        found = open_real_path(str(path))
    with OwnedFd(found):
        if not owners.uid_map:
            return clone(f"/proc/self/fd/{found}", attributes, propagation=MS_PRIVATE)
        with OwnedFd(_open_user_namespace(owners)) as owners_fd:
            try:
                return clone(f"/proc/self/fd/{found}", attributes | MAPS_OWNERS, propagation=MS_PRIVATE, owners_fd=owners_fd)
            except OSError as exc:
                raise OSError(exc.errno, "its file system cannot map owners, so only root can offer it to this app") from exc


def clone_system_path(path: Path) -> int:
    """Return a read-only mount that follows the host's mounts below it."""
    return clone(str(path), NO_SUID | READ_ONLY, propagation=MS_SLAVE)


def _open_user_namespace(owners: Owners) -> int:
    """A mount takes the ids on the disk for those inside the namespace, which is the reverse of a server's maps."""
    command = (sys.executable, "-I", "-S", "-c", _HOLD_USER_NAMESPACE)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/") as holder:
        assert holder.stdout is not None
        if not holder.stdout.read(1):
            raise OSError(errno.ECHILD, "cannot create a user namespace")
        for kind, lines in (("uid", owners.uid_map), ("gid", owners.gid_map)):
            Path(f"/proc/{holder.pid}/{kind}_map").write_text("\n".join(f"{host} {own} {count}" for own, host, count in lines))
        return os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
