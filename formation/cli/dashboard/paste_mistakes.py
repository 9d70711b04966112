"""Recognises what web pages and phones put into a pasted text, which the loader would only report by its effects. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator

# Line by line, the first one that matches. Comments and the inside of values may have any character.
_MISTAKES = (
    (
        re.compile(r"^(\$ +)?(sudo +)?(docker|podman) +(container +)?(run|create)\b"),
        "this is a `docker run` command, and not a Compose file (look for a section on Compose in the image's instructions)",
    ),
    (re.compile("^```"), "this line is a Markdown code fence (remove it)"),
    (
        re.compile(r"""^[^#'"]*?(?<![^\s:=-])[\u00a0\u2007\u202f]|^[\w .-]*[\u00a0\u2007\u202f][:=]"""),
        "this line has a non-breaking space (replace it by an ordinary one)",
    ),
    (
        re.compile(r"""^[^#'"]*?(^|[:=,\[{-])\s*[\u2018\u2019\u201a\u201c\u201d\u201e]|^[^#"]*"[^"]*[\u201c\u201d]\s*$"""),
        """this line has curly quotes, which do not quote a value (replace them by straight ones: " or ')""",
    ),
)
# The mistakes are near the start of a line. This bounds the time of the patterns.
_EXAMINED_LENGTH_MAX = 500


def paste_mistakes(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number of each suspicious line, and the message for it."""
    for number, line in enumerate(text.split("\n"), 1):
        if found := next((message for pattern, message in _MISTAKES if pattern.search(line[:_EXAMINED_LENGTH_MAX])), ""):
            yield number, found
