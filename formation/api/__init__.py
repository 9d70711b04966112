"""The JSON operations of the HTTP API, which the node serves and the client calls. Each module declares those of one area.

A response is a TypedDict, so that mypy checks its keys on both sides, and `schemas/openapi.json` is generated from it. At run
time it stays a plain dict: `-o json` prints the fields of a newer node too, and `ps` needs no validation library. A key is
`NotRequired` if the node omits it at times, or if a released version does.

These modules do not defer their annotations, which would make each import compile them.
"""

from dataclasses import dataclass
from typing import Generic, Literal, TypeVar

Response = TypeVar("Response")
Read = TypeVar("Read", covariant=True)


@dataclass(frozen=True, slots=True)
class Call(Generic[Read]):
    """A method and a path, with the type of the response. For a job, that is the type of each JSON line."""

    method: Literal["GET", "POST"]
    path: str
    """With a `{name}` for each argument."""
    response: type[Read]
    timeout_s: float | None = None
    """How long a client waits, if the usual time is too short."""


class Operation(Call[Response]):
    """A call whose type is invariant, so that a handler must return exactly that. A caller may take it as a wider one."""
