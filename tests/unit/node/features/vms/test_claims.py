"""Placement claims on complete nodes: their limits and the holder's duties."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.core.errors import ConflictError
from formation.core.event import VmClaimed, VmDeleted
from formation.core.ids import vm_id_of
from formation.core.spec import Desired
from formation.state.change_feed import Level
from tests.unit.node.nodes import Nodes, eventually, requested, running

HOUR_S = 3600


async def unplaced(nodes: Nodes) -> str:
    intent = nodes.sign(requested(await nodes.build(), desired=Desired.STOPPED, failover_s=HOUR_S))
    await nodes[0].state.append_intent(intent, level=Level.FINAL)
    return vm_id_of(intent.digest)


async def test_a_lease_cannot_exceed_the_owners_failover_time(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, state = await unplaced(nodes), nodes[0].state
        with pytest.raises(ConflictError, match="lease is longer"):
            await state.append_event(VmClaimed(why="theft", ttl_ms=HOUR_S * 1000 + 1), vm_id, level=Level.FINAL)
        await state.append_event(VmClaimed(why="it fits", ttl_ms=HOUR_S * 1000), vm_id, level=Level.FINAL)
        assert state.view.claim(vm_id) is not None


async def test_a_holder_reports_a_deleted_vm_gone_even_if_it_never_started(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    """`vm delete` waits for that report, and the state keeps the VM until it arrives."""
    async with running(tmp_path) as nodes:
        vm_id, state = await unplaced(nodes), nodes[0].state
        state.append_event_nowait(VmClaimed(why="it fits", ttl_ms=60_000), vm_id)
        await state.append_intent(nodes.sign(VmDeleted(), vm_id), level=Level.FINAL)
        assert state.view.deleted_at(nodes[0].key.node_id) == (vm_id,)
        await eventually(lambda: state.view.owner(vm_id) is None)
        assert state.view.deleted_at(nodes[0].key.node_id) == ()
