"""The set of direct streams follows the committee and the admitted nodes."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from formation.core.event import NodeAdmitted
from formation.core.ids import node_id_of
from formation.state.driver.broadcast import Broadcaster
from formation.state.service import Level
from tests.unit.node.nodes import advertised, eventually, running
from tests.unit.state.replicas import key_of, make_replica, node_id, seats


def test_links_follow_an_admission_and_a_dismissal_in_one_batch() -> None:
    replica, p2p = make_replica(), Mock()
    broadcaster = Broadcaster(Mock(public_key=seats()[0].public_key, node_id=node_id(0)), p2p, lambda: replica, Mock())
    voters = {node_id(index) for index in (1, 2, 3)}
    for name in ("first", "second"):
        replica.state.admitted.clear()
        replica.state.admitted[key_of(name)] = node_id(0)
        assert set(broadcaster.follow_committee()) == voters | {node_id_of(key_of(name))}
        p2p.set_linked.assert_called_with(voters | {node_id_of(key_of(name))})


@pytest.mark.slow
@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("is_gossip_lost", [False, True])
async def test_admitted_node_learns_of_a_vm_by_gossip_or_else_by_sync(is_gossip_lost: bool, tmp_path: Path) -> None:
    async with running(tmp_path, voters=3, observers=1, hosts=frozenset({3})) as nodes:
        worker = nodes[3]
        await nodes[0].state.append_event(NodeAdmitted(), worker.key.node_id, level=Level.FINAL)
        await eventually(lambda: worker.state.status().may_write)
        await worker.state.append_event(advertised(worker), worker.key.node_id, level=Level.FINAL)
        image = await nodes.build(3)
        await trio.sleep(3)
        nodes.network.gossip_loss = float(is_gossip_lost)
        vm_id = await nodes.create(image)
        await nodes.phase(vm_id, "running", 3)
        trace_id = (await nodes.client(3).get(f"/v1/vms/{vm_id}")).json()["trace_id"]
        topics = [(await nodes.client(index).get(f"/v1/ops/{trace_id}")).json()["gossip_topic"] for index in (1, 3)]
        assert [topic.rpartition("/")[2] for topic in topics] == ["", "" if is_gossip_lost else "vm"]
