"""The ping loop that `peer ping` and `net ping` share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, TypedDict, TypeVar

import typer

from formation.api import Operation
from formation.cli.framework.context import Cli
from formation.core.errors import UsageError

COUNT_MAX = 100

Count = Annotated[int, typer.Option("--count", "-n", metavar="COUNT", help="Number of pings.")]


class _Ping(TypedDict):
    name: str
    latency_ms: float


Ping = TypeVar("Ping", bound=_Ping)


def ping_repeatedly(
    cli: Cli,
    ping: Operation[Ping],
    node: str,
    count: int,
    *,
    example: str,
    describe_route: Callable[[Ping], str] = lambda _: "",
) -> tuple[Ping, list[float]]:
    """Ping a node `count` times, printing each response. Return the last response and all latencies in milliseconds.

    Args:
      example: a valid command, used as the hint for a bad count.
      describe_route: returns the text to print after the latency.

    Raises:
      UsageError: the count or the name is invalid.
      FormationError: there was no response.
    """
    if count not in range(1, COUNT_MAX + 1):
        raise UsageError(f"--count: {count} is not between 1 and {COUNT_MAX}", hint=example)
    responses = []
    for _ in range(count):
        responses.append(cli.client.post(ping, node, body={}))
        if cli.out.is_for_people:
            cli.out.line(f"{responses[-1]['name']}: {responses[-1]['latency_ms']:.1f} ms{describe_route(responses[-1])}")
    return responses[-1], [response["latency_ms"] for response in responses]
