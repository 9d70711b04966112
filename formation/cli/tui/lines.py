"""Styled lines of the screen, and their truncation to its size."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rich.cells import cell_len


@dataclass(frozen=True, slots=True)
class Span:
    """A piece of a line in one style (`green`, `yellow`, `red`, `dim`, `bold`, `reverse`, or empty)."""

    text: str
    style: str = ""


Line = tuple[Span, ...]


def crop(text: str, width: int) -> str:
    """Shorten a text with an ellipsis."""
    return text if len(text) <= width else text[: max(0, width - 1)] + "…"


def exactly(lines: Sequence[Line], width: int, height: int) -> list[Line]:
    """Truncate or pad lines to fill an area."""
    fitted = [_fitted(line, width) for line in lines[:height]]
    return fitted + [()] * (height - len(fitted))


def _fitted(line: Line, width: int) -> Line:
    """Truncate a line to the screen width so that it never wraps. Wide characters count as two cells."""
    spans, left = [], width
    for span in line:
        text = cut_cells(span.text, left)
        left -= cell_len(text)
        if text:
            spans.append(Span(text, span.style))
        if len(text) < len(span.text):
            break
    return tuple(spans)


def cut_cells(text: str, width: int) -> str:
    """Return the start of a text that fits into `width` cells."""
    while text and cell_len(text) > width:
        text = text[: -max(1, (cell_len(text) - width) // 2)]
    return text
