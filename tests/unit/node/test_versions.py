"""A mixed-version cluster writes only events that all its nodes know."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.core.errors import ConflictError
from formation.core.event import AccountRegistered
from formation.state.change_feed import Level
from tests.unit.node.nodes import advertised, eventually, running


async def test_a_new_event_waits_for_the_last_node(
    tmp_path: Path, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the older nodes, comparing versions numerically. After their upgrade the same intent is accepted."""
    monkeypatch.setattr(AccountRegistered, "since", "9.10.0")
    async with running(tmp_path, voters=4) as nodes:
        state = nodes[0].state

        async def run_versions(*versions: str) -> None:
            for index, version in enumerate(versions):
                node = nodes[index]
                await node.state.append_event(advertised(node, version=version), node.key.node_id, level=Level.CERTIFIED)
            await eventually(lambda: sorted(node.version for node in state.view.nodes()) == sorted(versions))

        await run_versions("9.10.0", "9.9.0", "10.0.0+mine", "none")
        intent = nodes.sign(AccountRegistered(label="alice"))
        with pytest.raises(ConflictError, match=r"needs version 9\.10\.0 on all nodes; older: n1, n3$"):
            await state.append_intent(intent)
        await run_versions(*["9.10.0"] * 4)
        await state.append_intent(intent, level=Level.FINAL)
        assert [account.label for account in state.view.accounts()] == ["alice"]
