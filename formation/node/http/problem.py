"""Converts errors to their API representation."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from formation.core.errors import FormationError
from formation.supervision import first_error

HTTP_STATUS = {
    "usage": 400,
    "denied": 403,
    "not_found": 404,
    "conflict": 409,
    "unavailable": 503,
    "quorum": 503,
    "host": 500,
    "failed": 500,
}


MEDIA_TYPE = "application/problem+json"


def problem_json(error: FormationError, *, status: int | None = None) -> dict[str, Any]:
    """Convert an error to problem details (RFC 9457), extended with `code` and `hint`.

    `code` identifies the error instead of `type`, which would have to be the URL of a hosted page.
    """
    status = status or HTTP_STATUS.get(error.code, 500)
    return {
        "type": "about:blank",
        "title": HTTPStatus(status).phrase,
        "status": status,
        "detail": error.message,
        "code": error.code,
        "hint": error.hint,
    }


def error_json(error: FormationError) -> dict[str, Any]:
    """Convert an error to the last line of a streaming response."""
    return {"error": {"code": error.code, "message": error.message, "hint": error.hint}}


def only_formation_error(group: BaseExceptionGroup[BaseException]) -> FormationError | None:
    """Return the first error of a group that contains only `FormationError`s, otherwise None."""
    errors, others = group.split(FormationError)
    return first_error(errors) if errors is not None and others is None else None
