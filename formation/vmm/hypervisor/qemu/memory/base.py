"""A clone's *base*: the file with its template's pages, which all clones of that template share in the host's page cache.

QEMU's own file backend does not suit. QEMU 7.2 opens the file for writing, every release punches holes in it when the guest
reports free pages, and reading a hole fills the page cache. So the guest keeps its ordinary anonymous memory, and the preloaded
`map_base.c` maps the file's data over it. The process can only read the file. A page that the guest frees returns to the
template's content, on which the guest does not count (`page-poison=off`).

A VM's directory has hard links to both files, so a running or sleeping clone outlives its template. All functions block.
"""

from __future__ import annotations

import os
import shutil
from importlib import resources
from pathlib import Path

from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.linux.packages import install_hint
from formation.pack.host_tools import run_tool
from formation.vmm.guard import BASE_FOLDER, BASE_LIBRARY
from formation.vmm.hypervisor.process.layout import RUN_FOLDER
from formation.vmm.hypervisor.process.vm_directory import VmDirectory

BASE_MEMORY = f"{BASE_FOLDER}/memory"
MAPPED_FILE = f"{RUN_FOLDER}/base-mapped"
# Compiling takes 0.05 s on an idle host.
COMPILE_TIMEOUT_S = 60.0
_FLAGS = ("-std=gnu11", "-Os", "-s", "-shared", "-fPIC", "-nostdlib", "-fno-stack-protector")


def library_source() -> bytes:
    """Return `map_base.c`."""
    return resources.files(__package__).joinpath("map_base.c").read_bytes()


def compile_library(folder: Path) -> None:
    """Create `BASE_LIBRARY` below a directory. Raises `HostError` or `OSError`."""
    source, library = folder / "map_base.c", folder / BASE_LIBRARY
    library.parent.mkdir()
    source.write_bytes(library_source())
    command = [shutil.which("musl-gcc") or "cc", *_FLAGS, "-o", BASE_LIBRARY, source.name]
    run_tool(command, cwd=folder, timeout_s=COMPILE_TIMEOUT_S, hint=install_hint("musl-gcc"))
    source.unlink()
    library.chmod(0o444)


def link_base(template: Path, folder: VmDirectory) -> None:
    """Make the VM's next process map a template's pages. Raises `HostError`."""
    with disk_errors(folder.path):
        (folder.path / BASE_FOLDER).mkdir()
        (folder.path / BASE_FOLDER).chmod(0o755)
        for name in (BASE_MEMORY, BASE_LIBRARY):
            os.link(template / name, folder.path / name)


def check_mapped(folder: VmDirectory) -> None:
    """Raise `HostError` if the VM has a base that its process has not mapped."""
    if folder.is_marked(BASE_FOLDER) and not folder.is_marked(MAPPED_FILE):
        raise HostError(
            "QEMU did not map the template's memory", hint="check that the data directory is not mounted with noexec"
        )
