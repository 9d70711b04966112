"""Compiles `virtiofsd_preload.c`, the library that makes each version of virtiofsd serve a directory faithfully.

A guest sees each server as one file system. virtiofsd could announce the mounts inside it instead, but the guest would then
mount each of them again in every container, with locks and pages of its own, and overlayfs would refuse to enter them.

A node without a C compiler still serves its folders, without ACLs, extended attributes or the library's corrections.
"""

from __future__ import annotations

import shutil
import tempfile
from functools import cache
from importlib import resources
from pathlib import Path

from formation.core.errors import HostError
from formation.core.linux.packages import install_hint
from formation.pack.host_tools import run_tool

# Compiling takes 0.1 s on an idle host.
COMPILE_TIMEOUT_S = 60.0
_SOURCE = "virtiofsd_preload.c"
_INCLUDED = "virtiofsd_removals.c"
_FLAGS = ("-std=gnu11", "-Os", "-s", "-shared", "-fPIC", "-nostdlib", "-fno-stack-protector", "-U_FORTIFY_SOURCE")


def find_compiler() -> str | None:
    """Return the host's C compiler, if it has one."""
    return shutil.which("musl-gcc") or shutil.which("cc")


def preloaded_library() -> bytes | None:
    """Return the library; None if the host has no compiler. Raises `HostError`. Blocks."""
    compiler = find_compiler()
    return None if compiler is None else compile_library(compiler, _SOURCE, _INCLUDED)


def is_same_inode(inode: int, *, seen: int) -> bool:
    """Whether a guest sees a host's inode under this number, whose upper half may have been changed."""
    return (inode ^ seen) & 0xFFFF_FFFF == 0


@cache
def compile_library(compiler: str, main: str, *included: str) -> bytes:
    """Return a library to preload, from C files of this package. Raises `HostError`. Blocks."""
    try:
        with tempfile.TemporaryDirectory() as name:
            for source in (main, *included):
                Path(name, source).write_bytes(resources.files(__package__).joinpath(source).read_bytes())
            command = [compiler, *_FLAGS, "-o", "library", main]
            run_tool(command, cwd=Path(name), timeout_s=COMPILE_TIMEOUT_S, hint=install_hint("musl-gcc"))
            return Path(name, "library").read_bytes()
    except OSError as exc:
        raise HostError(f"cannot compile {main}: {exc.strerror}", hint="free space in the temporary directory") from exc
