"""A stream handler's failure ends only its stream."""

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import memory_stream_pair

from formation.p2p.router.handlers import serve_one


@pytest.mark.parametrize(("error", "is_logged"), [(trio.TooSlowError, False), (ValueError, True)])
async def test_a_slow_peer_is_no_internal_error(error, is_logged):
    async def handle(_peer, _stream):
        raise error

    ours, theirs = memory_stream_pair()
    with capture_logs() as logs:
        assert not await serve_one(handle, "peer", ours)
    assert await theirs.receive_some() == b""
    assert any(line["log_level"] == "error" for line in logs) == is_logged
