"""Finds out how the running code was installed."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from formation import __version__
from formation.api.upgrade import InstalledVersion
from formation.core.clock import NS_PER_MS
from formation.packaging.installation import PREVIOUS, Copy, Installation
from formation.packaging.manager import has_systemd
from formation.packaging.units import is_package

# Docker and podman create these.
_CONTAINER_MARKS = ("/.dockerenv", "/run/.containerenv")


@dataclass(frozen=True, slots=True, kw_only=True)
class Installed:
    """The fields of `UpgradeReport` that describe the installation."""

    current: InstalledVersion
    previous: InstalledVersion | None = None
    switched_ms: int = 0
    managed_by: Literal["formation", "apt", "container"] = "formation"
    is_switching: bool = False


def read_installed() -> Installed:
    """Describe this process's installation. A node that still runs from its clone has no digest."""
    installation, running = Installation.of_process(), Copy.at(Path(sys.prefix))
    if installation is None or running is None:
        return Installed(current=InstalledVersion(version=__version__, digest=""), managed_by=_manager())
    previous, record, switched_ms = installation.copy(PREVIOUS), installation.last_upgrade(), 0
    with suppress(OSError):
        # Only a switch that has succeeded replaces this link.
        switched_ms = (installation.root / PREVIOUS).lstat().st_mtime_ns // NS_PER_MS
    return Installed(
        current=_shown(running),
        previous=_shown(previous) if previous and previous != running else None,
        switched_ms=switched_ms,
        managed_by=_manager(),
        is_switching=record is not None and record.outcome == "checking",
    )


def _shown(copy: Copy) -> InstalledVersion:
    return InstalledVersion(version=copy.identity.version, digest=copy.identity.digest)


def _manager() -> Literal["formation", "apt", "container"]:
    if not is_package():
        return "container" if os.getpid() == 1 else "formation"
    return "container" if not has_systemd() and any(map(os.path.exists, _CONTAINER_MARKS)) else "apt"
