from __future__ import annotations

from tests.unit.cli.conftest import home, node

__all__ = ["home", "node"]
