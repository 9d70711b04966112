"""What a host needs to run apps on its own kernel."""

from __future__ import annotations

import ctypes
import os
import shutil

from formation.core.errors import HostError
from formation.core.linux.architecture import HOST, NATIVE
from formation.core.linux.interfaces import TUN
from formation.core.linux.packages import install_hint
from formation.core.linux.syscalls import syscall
from formation.pack.base.agent_binary import has_compiler
from formation.vmm.hypervisor.host_kernel import loop
from formation.vmm.hypervisor.host_kernel.disks import STORAGE_PROGRAM
from formation.vmm.hypervisor.process.jail import find_jail
from formation.vmm.sandbox import slirp

FUSE = "/dev/fuse"
HOLDER_PROGRAM = "sleep"
_FILE_SYSTEMS = ("ext4", "erofs", "overlay", "fuse")
# It has cgroup.kill.
_KERNEL_MIN = (5, 14)
# The same on all supported architectures.
_SYS_FSOPEN = 430


def find_tool(name: str) -> str:
    """Return a program's real path. Raises `HostError`."""
    if (path := shutil.which(name) or shutil.which(name, path=os.defpath)) is None:
        raise HostError(f"{name} is not installed", hint=install_hint(name))
    return os.path.realpath(path)


def find_obstacle() -> str:
    """Return why this host, whose node is root, cannot run apps on its kernel; empty if it can. Blocks."""
    try:
        for name in (STORAGE_PROGRAM, slirp.PROGRAM, HOLDER_PROGRAM):
            find_tool(name)
    except HostError as exc:
        return f"{exc.message} ({exc.hint})"
    if HOST is not NATIVE or not has_compiler():
        return f"it cannot compile the runtime ({install_hint('musl-gcc')})"
    if tuple(int(part) for part in os.uname().release.partition("-")[0].split(".")[:2]) < _KERNEL_MIN:
        return "it needs Linux {}.{} or later".format(*_KERNEL_MIN)
    if not find_jail().has_bpf:
        return f"it cannot confine an app: {find_jail().why}"
    try:
        for path in (loop.CONTROL, FUSE, TUN):
            os.close(os.open(path, os.O_RDWR | os.O_CLOEXEC))
        for name in _FILE_SYSTEMS:
            # This loads the module.
            os.close(syscall(_SYS_FSOPEN, ctypes.c_char_p(name.encode()), 1, f"the file system {name}"))
    except OSError as exc:
        return f"its kernel does not offer {exc.filename or exc.strerror}"
    return ""
