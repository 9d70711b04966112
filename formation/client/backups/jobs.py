"""Reads the JSON lines of a node's job."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar, cast

from formation.api import Operation
from formation.api.backups import BackupProgress
from formation.client.node import Client, path_of
from formation.core.errors import UnavailableError, error_from_code

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress


Line = TypeVar("Line", bound=BackupProgress)


def start_job(
    api: Client, operation: Operation[Line], *arguments: str, body: Iterable[bytes] = (), permit: bytes
) -> Iterator[Line]:
    """Yield the lines of a job, and raise an error line."""
    return cast("Iterator[Line]", checked_lines(api.post_stream(path_of(operation, *arguments), {}, body, permit=permit)))


def checked_lines(lines: Iterator[dict[str, Any]]) -> Iterator[BackupProgress]:
    """Yield the lines up to the one with the result, and raise an error line."""
    for line in lines:
        if isinstance(error := line.get("error"), dict):
            raise error_from_code(str(error.get("code", "")), str(error.get("message", "")), str(error.get("hint", "")))
        yield cast("BackupProgress", line)
        if "result" in line:
            return
    raise _no_result()


def await_line(lines: Iterator[Line], key: str, on_progress: OnProgress | None) -> Line:
    """Return the first line that has `key`, and report the lines before it."""
    for line in lines:
        if key in line:
            return line
        if on_progress is not None:
            progress: BackupProgress = line
            on_progress(progress.get("activity", ""), progress.get("done_bytes", 0), progress.get("total_bytes", 0))
    raise _no_result()


def _no_result() -> UnavailableError:
    return UnavailableError("the node ended the request without a result", hint="see formation node logs, then try again")
