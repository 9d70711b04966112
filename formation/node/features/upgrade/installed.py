"""Finds out how the running code was installed."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from formation import __version__
from formation.api.upgrade import InstalledVersion
from formation.packaging.units import PACKAGE_PREFIX

# Docker and podman create these.
_CONTAINER_MARKS = ("/.dockerenv", "/run/.containerenv")


@dataclass(frozen=True, slots=True, kw_only=True)
class Installed:
    """The fields of `UpgradeReport` that describe the installation."""

    current: InstalledVersion
    previous: InstalledVersion | None = None
    switched_ms: int = 0
    managed_by: Literal["formation", "apt", "container"] = "formation"


def read_installed() -> Installed:
    """Describe this process's installation."""
    current = InstalledVersion(version=__version__, digest="")
    if Path(sys.prefix).is_relative_to(PACKAGE_PREFIX):
        return Installed(current=current, managed_by="container" if any(map(os.path.exists, _CONTAINER_MARKS)) else "apt")
    return Installed(current=current)
