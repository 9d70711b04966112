"""Versions to upgrade to: today's wheel, later ones that work, and ones that are broken on purpose."""

from __future__ import annotations

import sys
import zipfile
from collections.abc import Mapping
from pathlib import Path

from formation import __version__
from formation.packaging.versions.builder import Builder
from formation.packaging.versions.origin import own_origin

_READY = '        supervisor.notify("READY=1")\n'
_SERVE = "    node.faults.collect_everywhere()\n"
_RUN = "formation/node/run.py"
Edits = Mapping[str, tuple[str, str]]
"""By file, a text and its replacement."""

HARMLESS: Edits = {"formation/__init__.py": ('"""Formation:', '"""A later Formation:')}
LATER_VERSION = f"{__version__.rpartition('.')[0]}.99"
LATER: Edits = {
    "formation/__init__.py": (__version__, LATER_VERSION),
    f"formation-{__version__}.dist-info/METADATA": (f"Version: {__version__}", f"Version: {LATER_VERSION}"),
}
REJECTED: dict[str, Edits] = {
    "cannot compile": {"formation/apps/updates/__init__.py": ('"""', '(\n"""')},
    "No module named 'missing'": {_RUN: ("import trio\n", "import trio, missing\n")},
    "cannot read the state store": {
        "formation/state/replica/replica.py": ("    def recover(", "    def recover(*_, **__): {}[0]\n\n    def _recover(")
    },
    "cannot run formation upgrade": {"formation/cli/upgrade/switch.py": ("import time\n", "import time, missing\n")},
}
"""By a part of the error. These never get to run the node."""
ENDS: Edits = {_RUN: (_SERVE, '    raise RuntimeError("broken on purpose")\n')}
HANGS: Edits = {_RUN: (_SERVE, "    signal.signal(signal.SIGTERM, signal.SIG_IGN)\n    while True: signal.pause()\n")}
ENDS_LATER: Edits = {_RUN: (_READY, f"{_READY}        await trio.sleep(15)\n        os._exit(1)\n")}
HAS_FAILING_TASK: Edits = {
    "formation/node/features/process/feature.py": (
        '"memory release", return_memory_when_idle',
        '"memory release", lambda: 1 / 0',
    )
}
_ADOPT = "            return await self._adopt(vm_id)\n"
LOSES_GUESTS: Edits = {
    "formation/vmm/hypervisor/process/driver.py": (_ADOPT, '            raise OSError(5, "broken on purpose")\n')
}
UNDONE: dict[str, Edits] = {
    "the node has ended: .*broken on purpose": ENDS,
    "the node does not respond": HANGS,
    "the node has ended": ENDS_LATER,
    "the task 'memory release' failed": HAS_FAILING_TASK,
}
"""By a pattern of the error. These pass the check of the state, and fail in the node."""


def todays_wheel(directory: Path) -> Path:
    """Return the wheel of the code under test."""
    return Builder(directory, (Path(sys.prefix),)).wheel_of_origin(own_origin()).path


def edited(wheel: Path, edits: Edits, target: Path) -> Path:
    """Write a copy of a wheel with these changes, and return its path."""
    with zipfile.ZipFile(wheel) as original, zipfile.ZipFile(target, "w") as copy:
        assert set(edits) <= set(original.namelist())
        for member in original.infolist():
            data = original.read(member)
            if member.filename in edits:
                old, new = (text.encode() for text in edits[member.filename])
                assert old in data, f"{member.filename} no longer has {old}"
                data = data.replace(old, new, 1)
            copy.writestr(member, data)
    return target
