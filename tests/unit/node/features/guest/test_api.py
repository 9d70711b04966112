"""Parameter parsing and access control of the guest endpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from formation.node.http.caller import Caller, with_caller
from formation.node.proxy.log_query import parse_count
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import running


@pytest.mark.parametrize(("text", "count"), [("0", 0), ("200", 200), ("007", 7), ("9" * 18, 10**18 - 1)])
def test_plain_digits_are_a_count(text: str, count: int) -> None:
    assert parse_count(text) == count


@pytest.mark.parametrize("text", ["", "-1", "+1", " 1", "1e3", "²", "١٢", "9" * 19, "9" * 5000])
def test_an_invalid_count_gives_none_without_raising(text: str) -> None:
    """`isdigit` accepts superscripts, which int() rejects. int() also rejects more than 4,300 digits."""
    assert parse_count(text) is None


async def test_the_api_token_cannot_read_logs_or_consoles(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """The token is for monitoring, and a console may show typed passwords."""

    async with running(tmp_path) as nodes:
        await nodes.boot()

        async def as_monitor(scope: Any, receive: Any, send: Any) -> None:
            await nodes.api()(with_caller(scope, Caller(is_operator=True, is_token=True)), receive, send)

        for path in ("/v1/vms/web/logs", "/v1/vms/web/console"):
            assert (await Client(as_monitor).get(path)).error() == (403, "denied")
        assert (await Client(as_monitor).get("/v1/vms/web")).status == 200
