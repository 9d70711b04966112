"""A write through one node is visible through any other at once, also if that node lags."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair

from formation.client.transport.consistency import Consistency
from formation.core.codec import decode, encode
from formation.core.event import DelegationGiven, Event, NodeAdmitted, ValuePut, VmDeleted, VmRenamed, event_body
from formation.node.features.state.bulk import _Connection, view_reads
from formation.p2p.wire.frames import FrameDecoder, encode_frame
from formation.state.replica import sync_wire
from formation.state.service import Level
from formation.state.sync.barrier import READ_WAIT_AGAIN_S, READ_WAIT_S
from tests.unit.node.asgi import Answer
from tests.unit.node.nodes import USER, Nodes, eventually, now_ms, requested, running

pytestmark = pytest.mark.slow

LAG_S = 0.3
KEY = f"{USER.account_id}/key"
VOTER, ADMITTED, FOLLOWER = 3, 4, 5
LOCAL = {"formation_consistency": "local"}


@asynccontextmanager
async def cluster(folder: Path, *, lagging: int | None = None) -> AsyncIterator[Nodes]:
    """Run four voters, an admitted node and a follower."""
    async with running(folder, voters=4, observers=2) as nodes:
        await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[ADMITTED].node_id, level=Level.FINAL)
        await eventually(lambda: nodes[ADMITTED].state.status().may_write and nodes[FOLLOWER].state.status().has_quorum)
        await trio.sleep(3)
        if lagging is not None:
            nodes.network.lag_s[nodes.keys[lagging].node_id] = LAG_S
        yield nodes


async def submit(nodes: Nodes, index: int, event: Event, object_id: str = "") -> Answer:
    return await nodes.client(index).post("/v1/intents", nodes.sign(event, object_id).signed.raw)


async def read_value(nodes: Nodes, index: int, query: str = "", **headers: str) -> Answer:
    return await nodes.client(index).get("/v1/values", f"account={USER.account_id}&key=key{query}", **headers)


async def bulk(nodes: Nodes, index: int, *requests: list[Any]) -> list[Any]:
    """Pipeline requests on a new bulk connection, and return the responses without their ids, in request order."""
    ours, theirs = memory_stream_pair()
    state, decoder, responses = nodes[index].state, FrameDecoder(size_max_bytes=1 << 20), []
    async with trio.open_nursery() as nursery, ours:
        nursery.start_soon(_Connection(theirs, state, view_reads(lambda: state.view)).serve)
        await ours.send_all(b"".join(encode_frame(encode([number, *request])) for number, request in enumerate(requests)))
        while len(responses) < len(requests):
            responses += [decode(frame, list) for frame in decoder.feed(await ours.receive_some())]
    return [response[1:] for response in sorted(responses)]


def delegated_put(value: bytes, level: int = 1) -> list[Any]:
    return ["write", level, [["value.put", KEY, event_body(ValuePut(value=value)), USER.public_key]]]


@pytest.mark.parametrize("other", [VOTER, ADMITTED, FOLLOWER])
async def test_lagging_node_reads_and_builds_on_writes(other: int, tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster(tmp_path, lagging=other) as nodes:
        missed_count = 0
        for value in (b"first", b"second", b"third", b"fourth"):
            await submit(nodes, 0, ValuePut(value=value), KEY)
            missed_count += getattr(nodes[other].state.view.value(USER.account_id, "key"), "value", None) != value
            assert (await read_value(nodes, other)).json() == (await read_value(nodes, 0)).json()
        # In a view that the lagging voter leads, a write reaches it before the write is final.
        assert missed_count >= 2, "the node must lag"
        image = await nodes.build()
        created = await submit(nodes, other, requested(image))
        assert created.status == 202, created.body
        vm_id = created.json()["object_id"]
        await nodes.phase(vm_id, "running")
        assert (await submit(nodes, 0, VmRenamed(name="shop"), vm_id)).status == 202
        # Even a client that asks for the local state gets no refusal from it.
        assert (await nodes.client(other).get("/v1/vms/shop", **LOCAL)).status == 200
        assert (await submit(nodes, 0, VmDeleted(), vm_id)).status == 202
        assert (await nodes.client(other).get("/v1/vms")).json() == []
        assert (await submit(nodes, other, VmDeleted(), vm_id)).error() == (404, "not_found")


@pytest.mark.parametrize("other", [VOTER, ADMITTED])
async def test_delegated_writes_follow_the_delegation_in_order(other: int, tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster(tmp_path, lagging=other) as nodes:
        assert (await bulk(nodes, other, delegated_put(b"early")))[0][0] == "denied"
        given = DelegationGiven(node_id=nodes.keys[other].node_id, verbs=("value.put",), expires_ms=now_ms() + 600_000)
        assert (await submit(nodes, 0, given, USER.account_id)).status == 202
        responses = await bulk(nodes, other, delegated_put(b"one"), delegated_put(b"two", level=2))
        assert [response[0] for response in responses] == ["ok", "ok"]
        assert await bulk(nodes, FOLLOWER, ["read", "value", 2, KEY]) == [["ok", b"two"]]
        await submit(nodes, 0, ValuePut(value=b"three"), KEY)
        assert await bulk(nodes, other, ["sync"], ["read", "value", 2, KEY]) == [["ok", None], ["ok", b"three"]]


@pytest.mark.parametrize("voters", [2, 3, 4, 5])
async def test_write_that_only_its_node_knows_to_be_final(voters: int, tmp_path: Path, autojump_clock: MockClock) -> None:
    """All other voters lag, so none of them can report the height."""
    async with running(tmp_path, voters=voters) as nodes:
        await trio.sleep(3)
        nodes.network.lag_s = {key.node_id: 0.05 for key in nodes.keys[2:]} | {nodes.keys[1].node_id: 0.15}
        await nodes[0].state.append_event(NodeAdmitted(), USER.node_id, level=Level.FINAL)
        assert not nodes[1].state.view.may_write(USER.node_id)
        assert await nodes[1].state.catch_up()
        assert nodes[1].state.view.may_write(USER.node_id)


async def test_response_names_its_consistency(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        written = await submit(nodes, 1, ValuePut(value=b"x"), KEY)
        assert written.headers["formation-consistency"] == "local"
        assert (await read_value(nodes, 1, **LOCAL)).headers["formation-consistency"] == "local"
        assert (await read_value(nodes, 1)).headers["formation-consistency"] == "current"
        assert (await read_value(nodes, 1, formation_consistency="soon")).error() == (400, "usage")


async def test_without_a_quorum_reads_work_and_refused_writes_are_retryable(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        await submit(nodes, VOTER, ValuePut(value=b"x"), KEY)
        nodes.network.partition([nodes.keys[VOTER].node_id])
        with trio.fail_after(READ_WAIT_AGAIN_S):
            read = await read_value(nodes, VOTER)
        assert (read.status, read.headers["formation-consistency"]) == (200, "local")
        assert "may lack recent changes" in (await nodes.client(VOTER).get("/v1/vms/web")).json()["detail"]
        assert (await submit(nodes, VOTER, requested(await nodes.build()))).error() == (503, "quorum")
        assert [response[0] for response in await bulk(nodes, VOTER, delegated_put(b"y"), ["sync"])] == ["quorum", "quorum"]


async def test_silent_voters_delay_only_the_first_read(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster(tmp_path) as nodes:
        nodes.network.lag_s = {key.node_id: 8.0 for key in nodes.keys[:2]}
        for limit_s in (READ_WAIT_S, READ_WAIT_AGAIN_S, READ_WAIT_AGAIN_S):
            with trio.fail_after(limit_s + 0.1):
                assert (await nodes.client(VOTER).get("/v1/vms")).headers["formation-consistency"] == "local"
            await trio.sleep(0.1)


async def test_inflated_report_does_not_block_the_barrier(tmp_path: Path, autojump_clock: MockClock) -> None:
    async def lie(_caller: str, _request: bytes) -> bytes:
        return encode(sync_wire.Buckets(b"", 0, 0, 1 << 40))

    async with cluster(tmp_path) as nodes:
        nodes[0].p2p.serve_requests(sync_wire.PROTOCOL, lie, request_size_max_bytes=1024)
        with trio.fail_after(READ_WAIT_S / 2):
            assert await nodes[VOTER].state.catch_up()


def test_client_asks_for_the_current_state_after_writes_elsewhere() -> None:
    one, other = Consistency(), Consistency()
    for client in (one, other):
        asked, mark = client.begin()
        assert asked == "current"
        client.note_current(mark)
    one.note_write(is_applied_here=True)
    assert (one.begin()[0], other.begin()[0]) == ("local", "current")
    # A write that ends while a barrier is in progress is not covered by it.
    _, mark = other.begin()
    one.note_write(is_applied_here=False)
    other.note_current(mark)
    assert (one.begin()[0], other.begin()[0]) == ("current", "current")
