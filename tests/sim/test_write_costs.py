"""Budgets for the work that one write causes on four whole nodes, counted in virtual time.

A budget fails when it is exceeded by a tenth. After an intended change, copy the highest counts that `pytest -s` prints with a
few values of `--seed`, because unrelated changes also reorder the tasks.

Calls are those of Formation's named functions. Libraries and comprehensions are left out, because their frames differ between
Python versions.
"""

import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

import formation
from formation.core.codec import verify_ed25519
from formation.core.event import DelegationGiven, ValuePut, event_body
from formation.core.event.voters import LEVEL_OBJECT_ID, LevelRaised
from formation.state.machine.cluster.features import NEWEST_LEVEL
from formation.state.service import Level, Token, WriteRequest
from formation.testing.store import MemoryStore
from tests.sim.machines import cluster
from tests.unit.node.nodes import USER, eventually, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

PACKAGE = str(Path(formation.__file__).parent)
TOLERANCE = 1.1
# A write then takes longer than the shortest batching delays, as it does on a small machine.
DELAY_S = 0.003
VALUE = ValuePut(value=b"v" * 256)


class Load(NamedTuple):
    clients: int
    writes_each: int
    is_signed: bool = False
    level: Level = Level.CERTIFIED


class Costs(NamedTuple):
    syncs: float
    messages: float
    signature_checks: float
    calls: float


BUDGETS = {
    Load(1, 60): Costs(syncs=4.33, messages=7.8, signature_checks=6.32, calls=1680),
    Load(1, 60, is_signed=True): Costs(syncs=5.6, messages=13, signature_checks=13.9, calls=2440),
    Load(1, 8, is_signed=True, level=Level.FINAL): Costs(syncs=16.8, messages=42, signature_checks=34, calls=6470),
    Load(64, 8): Costs(syncs=0.164, messages=0.615, signature_checks=0.518, calls=189),
    Load(64, 5, is_signed=True): Costs(syncs=0.253, messages=1.1, signature_checks=4.89, calls=483),
}


@contextmanager
def counted_calls():
    """Count the calls of each function. A coroutine counts again whenever it is resumed."""
    counts, previous = Counter(), sys.gettrace()

    def count(frame, _event, _argument):
        counts[frame.f_code.co_filename, frame.f_code.co_qualname] += 1

    sys.settrace(count)
    try:
        yield counts
    finally:
        sys.settrace(previous)


def calls_of(counts, function):
    return counts[function.__code__.co_filename, function.__qualname__]


def is_product(path, name):
    return path.startswith(f"{PACKAGE}/") and not path.startswith(f"{PACKAGE}/testing/") and not name.endswith(">")


def sent_count(nodes):
    statistics = [node.p2p.statistics() for node in nodes.running.values()]
    return sum(each.frame_sent_count + each.request_sent_count for each in statistics)


def request_for(nodes, key, *, is_signed):
    object_id = f"{USER.account_id}/{key}"
    if is_signed:
        return WriteRequest(verb="", object_id="", body=b"", intent=nodes.sign(VALUE, object_id).signed.raw)
    return WriteRequest(verb=VALUE.verb, object_id=object_id, body=event_body(VALUE), account=USER.public_key)


async def write_in_turn(state, requests, level):
    send, receive = trio.open_memory_channel(1)
    for request in requests:
        state.submit_nowait([request], level, send.send_nowait)
        assert isinstance(await receive.receive(), Token)


async def costs_of(nodes, load):
    """Return the costs per write, until all writes are final on all nodes."""
    states = [node.state for node in nodes.running.values()]
    clients = [
        [request_for(nodes, f"k{client}-{number}", is_signed=load.is_signed) for number in range(load.writes_each)]
        for client in range(load.clients)
    ]
    sent_before = sent_count(nodes)
    with counted_calls() as counts:
        async with trio.open_nursery() as nursery:
            for index, requests in enumerate(clients):
                nursery.start_soon(write_in_turn, states[index % len(states)], requests, load.level)
        await settled(states)
    totals = Costs(
        syncs=calls_of(counts, MemoryStore.commit),
        messages=sent_count(nodes) - sent_before,
        signature_checks=calls_of(counts, verify_ed25519),
        calls=sum(count for function, count in counts.items() if is_product(*function)),
    )
    return Costs(*(float(f"{total / load.clients / load.writes_each:.3g}") for total in totals))


async def settled(states):
    await eventually(lambda: all(state.replica.is_settled for state in states))


async def test_a_write_stays_within_its_budgets(tmp_path):
    async with cluster(tmp_path) as nodes:
        nodes.network.delay_range_s = (DELAY_S, DELAY_S)
        await nodes[0].state.append_event(LevelRaised(level=NEWEST_LEVEL, without=()), LEVEL_OBJECT_ID, level=Level.FINAL)
        for key in nodes.keys:
            given = DelegationGiven(node_id=key.node_id, verbs=(VALUE.verb,), prefix="", expires_ms=now_ms() + 600_000)
            await nodes.submit(given, USER.account_id)
        await trio.sleep(5)
        exceeded = {}
        for load, budget in BUDGETS.items():
            costs = await costs_of(nodes, load)
            print(load, costs)
            assert all(costs), "a counter has lost its function"
            if any(cost > TOLERANCE * limit for cost, limit in zip(costs, budget, strict=True)):
                exceeded[load] = costs
        assert not exceeded
