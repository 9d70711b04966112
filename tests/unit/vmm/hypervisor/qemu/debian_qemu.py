"""Unpacks another Debian release's QEMU below `.venv`, so that tests can run it beside the host's. Needs no root.

    PATH=$(python -m tests.unit.vmm.hypervisor.qemu.debian_qemu [SUITE]):$PATH pytest tests/unit/vmm

The result looks like a QEMU that is installed under its own prefix: `bin` has a launcher, and `lib` has the packages with their
own C library. Remove the directory to get the suite's current version.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

from tests.debian_packages import prefix_once, run, unpack

NEWEST_SUITE = "trixie-backports"
PROGRAM = "qemu-system-x86_64"

# A shell script would not do, because the sandbox has no shell.
_LAUNCHER = """
#include <string.h>
#include <unistd.h>
int main(int count, char **given) {
    char *first[] = {%s}, *all[sizeof first / sizeof *first + count];
    memcpy(all, first, sizeof first);
    memcpy(all + sizeof first / sizeof *first, given + 1, count * sizeof *given);
    return execv(all[0], all);
}
"""


def debian_qemu(suite: str = NEWEST_SUITE) -> Path:
    """Return the path of the suite's QEMU, which the first call downloads."""

    def fill(prefix: Path) -> None:
        (prefix / "bin").mkdir()
        unpack(suite, "qemu-system-x86", into=prefix / "lib", has_dependencies=True)
        _build_launcher(prefix / "bin" / PROGRAM, prefix / "lib")

    return prefix_once(f"qemu-{suite}", f"bin/{PROGRAM}", fill) / "bin" / PROGRAM


def _build_launcher(program: Path, root: Path) -> None:
    libraries = root / "usr/lib/x86_64-linux-gnu"
    # The process is named after its loader, and tests find hypervisors by name.
    loader = root / "qemu-loader"
    shutil.copy(libraries / "ld-linux-x86-64.so.2", loader)
    firmware = ("-L", root / "usr/share/qemu", "-L", root / "usr/share/seabios")
    command = (loader, "--library-path", libraries, root / "usr/bin" / PROGRAM, *firmware)
    source = program.with_suffix(".c")
    source.write_text(_LAUNCHER % ", ".join(json.dumps(str(part)) for part in command))
    run("cc", "-o", f"{program}.tmp", source)
    os.rename(f"{program}.tmp", program)


if __name__ == "__main__":
    sys.stdout.write(f"{debian_qemu(*sys.argv[1:]).parent}\n")
