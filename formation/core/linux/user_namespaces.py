"""Explains why a user namespace could not be created or used.

Ubuntu 23.10 and later let unshare(2) succeed, but AppArmor then denies all capabilities in the new namespace, unless its
creator had CAP_SYS_ADMIN or a profile that allows `userns`. The error therefore comes from a later step and names no cause.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

SYSCTL_DIRECTORY = Path("/proc/sys")
GENERAL_FIX = "in a container, allow unshare(2) and mount(2); a chroot cannot have user namespaces"
"""The hint if no setting explains the failure."""


class Restriction(NamedTuple):
    """A kernel setting that keeps this user from using user namespaces."""

    cause: str
    fix: str


def find_restriction() -> Restriction | None:
    """Return the setting that explains a failure. Call it only after one, because AppArmor may exempt this process."""
    settings = [("user.max_user_namespaces", "0", "10000", "user namespaces are disabled")]
    if os.geteuid():
        settings += [
            ("kernel.unprivileged_userns_clone", "0", "1", "only root may create user namespaces"),
            ("kernel.apparmor_restrict_unprivileged_userns", "1", "0", "AppArmor restricts user namespaces"),
        ]
    for name, blocking, allowing, cause in settings:
        if _read_sysctl(name) == blocking:
            fix = f"echo {name}={allowing} | sudo tee -a /etc/sysctl.d/60-userns.conf && sudo sysctl --system"
            other = "; docs/internals/confinement.md has a narrower AppArmor profile" if "apparmor" in name else ""
            return Restriction(f"{cause} ({name} is {blocking})", f"run `{fix}`, then restart the node{other}")
    return None


def _read_sysctl(name: str) -> str:
    try:
        return SYSCTL_DIRECTORY.joinpath(*name.split(".")).read_text().strip()
    except OSError:
        return ""
