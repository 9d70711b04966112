"""Where this user's copies of Formation are. Every command imports this first, so it imports almost nothing."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

VARIABLE = "FORMATION_INSTALLATION"
LAUNCHER, CURRENT, ORIGIN = "formation", "current", "origin"
UPGRADE_MARK = "can-upgrade"
"""A file in each copy that has `formation upgrade`."""
MODULE_ARGUMENTS = ("-P", "-m", "formation")
"""Without -P, a clone named `formation` in the working directory would be imported instead."""
IMPORT_VARIABLES = ("PYTHONPATH", "PYTHONHOME")
"""These would make a copy run other code than its own."""


def installation_root() -> str:
    """Return the directory of this user's installation, which may not exist."""
    default = "~/.local/lib/formation" if os.geteuid() else "/usr/local/lib/formation"
    return os.path.abspath(os.path.expanduser(os.environ.get(VARIABLE) or default))


def isolated(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment in which to run a copy."""
    return {name: value for name, value in environment.items() if name not in IMPORT_VARIABLES}


def installed_command(arguments: list[str]) -> list[str] | None:
    """Return the command that runs these arguments with the installed version; None if this program runs them itself.

    Only the program that the installation was made from hands over, and only to a copy that could upgrade again.
    """
    root = installation_root()
    current = os.path.realpath(f"{root}/{CURRENT}")
    # The interpreter is missing after an upgrade of the distribution has removed it.
    if os.path.realpath(f"{root}/{ORIGIN}") != os.path.realpath(sys.prefix) or not os.path.exists(f"{current}/bin/python"):
        return None
    if arguments[:1] == ["node"] and not "".join(arguments[1:2])[:1].isalpha():
        return [f"{root}/{LAUNCHER}", *arguments]
    return [f"{current}/bin/python", *MODULE_ARGUMENTS, *arguments] if os.path.exists(f"{current}/{UPGRADE_MARK}") else None
