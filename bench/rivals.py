"""Locate the baseline programs: installed ones first, then those that `bootstrap` unpacked."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

UNPACKED = Path(sys.prefix) / "rivals"
JS_LIBP2P = Path(__file__).parents[1] / "tests" / "interop" / "node_modules" / "libp2p"
_VERSION_ARGUMENTS = {"unbound": "-V", "haproxy": "-v", "dnsperf": "-h", "restic": "version"}


def environment() -> dict[str, str]:
    """Return an environment that finds the baselines. Only missing libraries were unpacked, so none shadows an
    installed one.
    """
    folders = (os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin", UNPACKED / "usr/bin", UNPACKED / "usr/sbin")
    libraries = (os.environ.get("LD_LIBRARY_PATH"), *UNPACKED.glob("usr/lib/*-linux-gnu"), *UNPACKED.glob("lib/*-linux-gnu"))
    return {
        **os.environ,
        "PATH": ":".join(map(str, folders)),
        "LD_LIBRARY_PATH": ":".join(map(str, filter(None, libraries))),
        # Installed programs have cached bytecode, so always allow it.
        "PYTHONDONTWRITEBYTECODE": "",
    }


def version_of(tool: str) -> str:
    """Return the version that the tool reports."""
    if tool == "js-libp2p" and JS_LIBP2P.is_dir():
        return str(json.loads((JS_LIBP2P / "package.json").read_text())["version"])
    if shutil.which(tool) is None:
        return "missing"
    done = subprocess.run((tool, _VERSION_ARGUMENTS.get(tool, "--version")), capture_output=True, text=True, check=False)
    found = re.search(r"\d+(\.\d+)+", done.stdout + done.stderr)
    return found[0] if found else "unknown"
