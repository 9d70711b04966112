"""The exception hierarchy, organised by who must act.

Every error has a stable `code` for programs, an `exit_status` (see docs/reference/exit-codes.md), a `retryable` flag, and a
`hint` that tells the user what to do next. Add a subclass only when some caller catches it.
"""

from __future__ import annotations

from typing import ClassVar

CATCHING_UP = "this node is still catching up with the cluster"
"""The message of an `UnavailableError` for a request that had no effect. Clients repeat that request, so it never changes."""


class FormationError(Exception):
    """Base class of all errors that Formation raises deliberately.

    Args:
      message: what failed and why.
      hint: a sentence or command that fixes it.
    """

    code: ClassVar[str] = "failed"
    exit_status: ClassVar[int] = 1
    retryable: ClassVar[bool] = False

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class UsageError(FormationError):
    """A flag, file or field is invalid."""

    code = "usage"
    exit_status = 2


class UnavailableError(FormationError):
    """A node or peer is currently unreachable."""

    code = "unavailable"
    exit_status = 3
    retryable = True


class DeniedError(FormationError):
    """A signature is invalid or permission is denied."""

    code = "denied"
    exit_status = 4


class NotFoundError(FormationError):
    """The VM, image, peer or other object does not exist."""

    code = "not_found"
    exit_status = 5


class ConflictError(FormationError):
    """The object already exists, or its state does not allow the operation."""

    code = "conflict"
    exit_status = 6


class QuorumError(FormationError):
    """A quorum did not acknowledge the operation, or the object did not become ready, before the timeout."""

    code = "quorum"
    exit_status = 7
    retryable = True


class HostError(FormationError):
    """The host's kernel, hypervisor or disk reported an error."""

    code = "host"
    exit_status = 1


class RemoteFault(FormationError):  # noqa: N818 - a fault of theirs, not an error of ours
    """A peer violated a protocol. The peer is penalised and disconnected; users do not see this error directly."""

    code = "remote_fault"
    exit_status = 1


class DecodeError(RemoteFault):
    """Data is malformed or has the wrong type."""

    code = "decode"


STATE_REFUSALS = (DeniedError, NotFoundError, ConflictError)
"""The permanent errors that a node may raise only because its copy of the state is out of date."""

EXIT_PENDING = 8
EXIT_NOT_RUN = 125
EXIT_INTERRUPTED = 130


class NotRunError(FormationError):
    """A command in a guest did not start, or its exit status is unknown."""

    exit_status = EXIT_NOT_RUN


class InterruptedByUserError(FormationError):
    """The user pressed Ctrl-C while the operation continues in the cluster. The hint says how to check on it."""

    code = "interrupted"
    exit_status = EXIT_INTERRUPTED


_BY_CODE: dict[str, type[FormationError]] = {
    cls.code: cls
    for cls in (
        FormationError,
        UsageError,
        UnavailableError,
        DeniedError,
        NotFoundError,
        ConflictError,
        QuorumError,
        HostError,
    )
}


def error_from_code(code: str, message: str, hint: str) -> FormationError:
    """Return the exception for an API error response. An unknown code gives the base class."""
    return _BY_CODE.get(code, FormationError)(message, hint=hint)
