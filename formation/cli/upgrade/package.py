"""The checks of an upgrade that apt makes. apt replaces the files, and is also the way back."""

from __future__ import annotations

import os
import sys

from formation import __version__
from formation.cli.framework.context import Cli
from formation.cli.service.closing_ports import warn_of_restart
from formation.cli.service.runner import ServiceRunner
from formation.cli.upgrade.health import STABLE_S, baseline, watch
from formation.cli.upgrade.level import check_way_back
from formation.cli.upgrade.machine import check_version
from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.linux.architecture import NATIVE
from formation.packaging.location import MODULE_ARGUMENTS
from formation.packaging.manager import Manager
from formation.releases import release_of


def use_apt(*, is_undo: bool) -> ConflictError:
    """Return the error for a switch that only apt can make."""
    command = _downgrade("OLD") if is_undo else f"apt install ./formation_NEW_{NATIVE}.deb"
    return ConflictError("apt manages this installation, and runs the same checks", hint=command)


def finish_installation(cli: Cli, old_version: str, *, timeout_s: float) -> None:
    """Restart the node with the files that apt has just unpacked. Raises HostError, which makes apt report a failure."""
    hint = f"to go back: {_downgrade(old_version)}"
    before, runner = baseline(cli), ServiceRunner(Manager(os.geteuid()))
    try:
        if release_of(__version__) < release_of(old_version):
            check_way_back(cli, __version__)
        check_version(cli, (sys.executable, *MODULE_ARGUMENTS), __version__)
    except FormationError as error:
        raise HostError(f"{error.message}\nThe node has not been restarted.", hint=hint) from error
    warn_of_restart(cli)
    cli.out.remark(f"Restarting the node, and checking it and its apps for {STABLE_S:.0f} s.")
    runner.restart()
    if reason := watch(cli, runner, before, timeout_s=timeout_s):
        raise HostError(f"{__version__} has failed its check: {reason}", hint=hint)


def _downgrade(version: str) -> str:
    return f"apt install --allow-downgrades ./formation_{version}_{NATIVE}.deb"
