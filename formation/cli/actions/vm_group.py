"""The `formation vm` command group."""

from __future__ import annotations

from formation.cli.framework.command import root_group

group = root_group("vm")
