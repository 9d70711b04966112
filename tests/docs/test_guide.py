"""The guide stays short, begins each task with its commands, and has no section that its scenarios leave out."""

from __future__ import annotations

import re

import pytest

from tests.docs.documents import GUIDE, ROOT, fences, missing_lines, section

WORD_COUNT_LIMIT = 8_000
OPENING_SENTENCE_COUNT_MAX = 2
PAGES = sorted(GUIDE.glob("*.md"))
SCENARIOS = "".join(path.read_text() for path in sorted((ROOT / "tests/e2e/guide").glob("test_*.py")))


def opening_sentence_count(text: str) -> int:
    """Count the sentences between the title and the first block of commands."""
    return len(re.findall(r"[.:?]\**\s", text.partition("\n")[2].partition("```sh")[0]))


def unfollowed(scenarios: str) -> list[str]:
    """Return the first line of each block that is for one of the scenarios' machines, but in no section that they follow."""
    followed = "".join(map(section, re.findall(r'\.follow\("([^"]+)"[,)]', scenarios)))
    blocks = [block for page in PAGES for block in fences(page.read_text()) if f'"{block.machine}"' in scenarios]
    return [
        block.lines[0] for block in blocks if block.machine and "\n".join((block.machine, *block.lines, "```")) not in followed
    ]


def test_the_guide_is_short() -> None:
    assert sum(len(page.read_text().split()) for page in PAGES) < WORD_COUNT_LIMIT


def test_each_page_begins_with_its_commands() -> None:
    assert [page.name for page in PAGES if opening_sentence_count(page.read_text()) > OPENING_SENTENCE_COUNT_MAX] == []
    assert opening_sentence_count("# Title\n\nOne. **Two.** Three:\n\n```sh\nformation up\n```\nFour.\n") == 3


def test_the_scenarios_follow_every_block() -> None:
    assert unfollowed(SCENARIOS) == []
    assert "formation notify add ntfys://ntfy.sh/TOPIC" in unfollowed(SCENARIOS.replace('"back-up"', '"back-up:"'))


@pytest.mark.parametrize(
    ("shown", "is_found"), [("db … cellar", True), ("db 3s", True), ("db … attic", False), ("d. 3s", False)]
)
def test_example_output_is_compared_line_by_line(shown: str, is_found: bool) -> None:
    assert missing_lines([shown], "db    3s  cellar\nattic\n") == ([] if is_found else [shown])
