"""Every guarantee in docs/internals/security.md names tests that exist."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/internals/security.md"
NAMED = re.compile(r"`([a-z0-9_/]+)::([a-z0-9_]+)`")


def test_each_threat_names_tests_that_exist() -> None:
    """Renaming or removing a test would leave a guarantee untested."""
    _, _, table = PAGE.read_text().partition("| an attacker | fails, because | held by |")
    rows = [line for line in table.splitlines() if line.startswith("| ") and not line.startswith("| **")]
    assert len(rows) > 30
    lost = []
    for row in rows:
        named = NAMED.findall(row.rpartition(" | ")[2])
        assert named, f"no test is named: {row}"
        for place, name in named:
            path = ROOT / "tests" / Path(place).with_name(f"test_{Path(place).name}.py")
            if not path.is_file() or f"def test_{name}(" not in path.read_text():
                lost.append(f"{place}::{name}")
    assert not lost
