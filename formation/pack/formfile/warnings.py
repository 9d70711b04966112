"""Warnings about input that a build accepts but that is probably unintended."""

from __future__ import annotations

import re
from collections.abc import Iterator

from formation.pack.formfile.lexer import Line

# These directives take any words, so a comment or a wrong quote becomes an argument or a value.
_WORD_DIRECTIVES = ("ENTRYPOINT", "CMD", "ENV")
_SUSPECT = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|(?P<comment>(?<=\s)#)|(?P<quote>(?:^|(?<=[\s=]))[\u2018-\u201f])""")


def line_warnings(line: Line) -> Iterator[str]:
    """Yield at most one warning about a directive, as `path:line:column: text`."""
    if line.directive.text not in _WORD_DIRECTIVES:
        return
    match = next((match for match in _SUSPECT.finditer(line.rest) if match.lastgroup), None)
    if match is None:
        return
    place = line.rest_place.after(match.start())
    if match.lastgroup == "comment":
        text = "# and the words after it become arguments; put a comment on a line of its own"
    else:
        text = f"{match[0]} is a typographic quote and stays in the text; quote with ' or \""
    yield f"{place.path}:{place.line}:{place.column}: {text}"
