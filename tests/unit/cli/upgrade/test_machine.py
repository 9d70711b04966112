"""What the command installs if no source is named."""

from __future__ import annotations

from pathlib import Path

import pytest

from formation.cli.framework.context import Cli
from formation.cli.upgrade.machine import this_machine
from formation.core.errors import ConflictError
from formation.packaging.installation import Identity
from formation.packaging.versions.wheel import Wheel


def test_a_laptops_stale_clone_downgrades_no_node() -> None:
    identity = Identity(version="1.0.0", digest="0")
    wheel = Wheel(path=Path("x.whl"), identity=identity, requirements=(), python_versions="", lock="", can_upgrade=True)
    with this_machine(Cli(), is_sure=False) as machine:
        vars(machine)["origin_wheel"] = wheel
        assert machine.wheel_of(None, None, node_version="1.0.0") is wheel
        with pytest.raises(ConflictError, match="older than the installed one"):
            machine.wheel_of(None, None, node_version="1.0.1")
