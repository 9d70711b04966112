"""The generated reference pages match the code."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from tests.docs.documents import ROOT
from tests.docs.reference import REWRITE, commands_page, events_page, lifecycle_page, settings_page

PAGES = {
    "reference/commands": commands_page,
    "reference/events": events_page,
    "reference/settings": settings_page,
    "internals/lifecycle": lifecycle_page,
}


@pytest.mark.parametrize(("name", "make"), PAGES.items())
def test_generated_page_is_current(name: str, make: Callable[[], str]) -> None:
    path = ROOT / "docs" / f"{name}.md"
    if os.environ.get("FORMATION_REWRITE_DOCS"):
        path.write_text(make())
    assert path.read_text() == make(), f"regenerate it: {REWRITE}"
