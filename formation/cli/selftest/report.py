"""The report of a self-test, which its user may share.

It has only the fields that are listed here. None of them identifies a machine: there are models, but no serial numbers.
"""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from formation import __version__
from formation.cli.selftest.anonymous import anonymous, local_names
from formation.cli.selftest.run import Run
from formation.core.config import Value
from formation.core.files.mounts import mount_of, read_mounts
from formation.core.units import MIB

_DMI = Path("/sys/class/dmi/id")


def summary(run: Run) -> dict[str, Any]:
    """Return the results as `-o json` prints them."""
    return {
        "passed": run.has_passed,
        "hypervisor": run.host.get("hypervisor", "").partition("/")[0],
        "hypervisor_version": run.host.get("version", ""),
        "accelerator": run.host.get("accelerator", ""),
        "why": run.host.get("why", ""),
        "elapsed_s": round(sum(result.elapsed_s for result in run.results), 1),
        "steps": [asdict(result) for result in run.results],
    }


def shareable_report(run: Run, settings: Mapping[str, Value]) -> dict[str, Any]:
    """Return the results with a description of the machine, and without names or addresses."""
    names, results = local_names(settings), summary(run)
    results["why"] = anonymous(results["why"], names)
    for step in results["steps"]:
        if step["mark"] == "fail":
            step |= {"text": anonymous(step["text"], names), "fix": anonymous(step["fix"], names)}
    return {"software": _software(), "hardware": _hardware(run.directory.parent), **results}


def _software() -> dict[str, Any]:
    release: dict[str, str] = {}
    with suppress(OSError):
        release = platform.freedesktop_os_release()
    return {
        "formation": __version__,
        "python": platform.python_version(),
        "distribution": f"{release.get('ID', '')} {release.get('VERSION_ID', '')}".strip(),
        # Whoever builds a kernel may append their name to its version.
        "linux": re.split(r"[^0-9.]", platform.release())[0],
        "is_root": os.geteuid() == 0,
    }


def _hardware(place: Path) -> dict[str, Any]:
    lines = (line.partition(":") for line in _read(Path("/proc/cpuinfo")).splitlines())
    cpu = {key.strip(): value.strip() for key, _, value in lines}
    flags = cpu.get("flags", "").split()
    return {
        "model": _read(Path("/proc/device-tree/model"))
        or f"{_read(_DMI / 'sys_vendor')} {_read(_DMI / 'product_name')}".strip(),
        "architecture": platform.machine(),
        # ARM has numbers in place of a name.
        "cpu": cpu.get("model name") or f"{cpu.get('CPU implementer', '')} {cpu.get('CPU part', '')}".strip(),
        "cpu_count": len(os.sched_getaffinity(0)),
        "virtualisation_flags": [flag for flag in ("vmx", "svm", "hypervisor") if flag in flags],
        "memory_mib": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // MIB,
        "page_size_bytes": os.sysconf("SC_PAGE_SIZE"),
        # The owner of a FUSE mount chooses the part after the dot.
        "file_system": mount_of(place, read_mounts()).kind.partition(".")[0],
    }


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip("\0 \n")
    except OSError:
        return ""
