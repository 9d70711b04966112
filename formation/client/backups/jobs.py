"""Reads the JSON lines of a node's job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from formation.core.errors import UnavailableError, error_from_code

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress


def checked_lines(lines: Iterator[dict[str, Any]], last: str = "result") -> Iterator[dict[str, Any]]:
    """Yield the lines up to the one with the key `last`, and raise an error line."""
    for line in lines:
        if isinstance(error := line.get("error"), dict):
            raise error_from_code(str(error.get("code", "")), str(error.get("message", "")), str(error.get("hint", "")))
        yield line
        if last in line:
            return
    raise UnavailableError("the node ended the request without a result", hint="see formation node logs, then try again")


def await_line(lines: Iterator[dict[str, Any]], key: str, on_progress: OnProgress | None) -> Any:
    """Return the value of `key` in the first line that has it, and report the lines before it."""
    for line in checked_lines(lines, key):
        if on_progress is not None and key not in line:
            on_progress(str(line.get("activity", "")), int(line.get("done_bytes", 0)), int(line.get("total_bytes", 0)))
    return line[key]
