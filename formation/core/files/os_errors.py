"""Turns the failure of a system call into an error for the operator."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from formation.core.errors import HostError

CHECK_SPACE = "check the free space on the node's disk"


@contextmanager
def host_errors(what: str, *, hint: str = "see the node's log") -> Iterator[None]:
    """Convert `OSError` to a `HostError` with the message `what`, followed by the cause."""
    try:
        yield
    except OSError as exc:
        raise HostError(f"{what}: {exc.strerror}", hint=hint) from exc
