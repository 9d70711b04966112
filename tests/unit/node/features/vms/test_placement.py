"""The API that explains and restricts VM placement."""

from __future__ import annotations

from pathlib import Path

import pytest
from trio.abc import Clock

from formation.core.event import VmDeleted
from formation.core.spec import Cordon
from formation.state.change_feed import Level
from tests.unit.node.nodes import eventually, requested, running


async def test_a_dry_run_predicts_the_placement_and_why_explains_it(tmp_path: Path, autojump_clock: Clock) -> None:
    """The dry run writes nothing."""
    async with running(tmp_path, voters=4, hosts=frozenset({1})) as nodes:
        image = await nodes.build()
        await eventually(lambda: len(nodes[0].state.view.nodes()) == 4)
        intent = nodes.sign(requested(image, require={"node": "n1"}))
        answer = await nodes.client().post("/v1/placement", intent.signed.raw)
        assert answer.status == 200, answer.body
        told = answer.json()
        assert (told["name"], told["next_node"]) == ("web", "n1")
        assert {node["name"]: (node["fits"], node["why"]) for node in told["nodes"]}["n0"] == (False, "cannot run VMs")
        assert nodes[0].state.view.vms(Level.OBSERVED) == ()
        # Submitting the same intent places the VM on the predicted node.
        assert (await nodes.client().post("/v1/intents", intent.signed.raw)).json()["object_id"] == told["vm_id"]
        await nodes.phase(told["vm_id"], "running")
        why = (await nodes.client().get("/v1/vms/web/why")).json()
        assert (why["node"], why["next_node"], why["phase"]) == ("n1", "n1", "running")
        assert "has capacity" in why["why"]


async def test_a_dry_run_explains_why_no_node_matches(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=1, hosts=frozenset({0})) as nodes:
        image = await nodes.build()
        intent = nodes.sign(requested(image, require={"region": "mars"}))
        told = (await nodes.client().post("/v1/placement", intent.signed.raw)).json()
        assert told["next_node"] == ""
        assert told["next_why"] == "no live node has region=mars; available: none"


@pytest.mark.parametrize("body", [b"", b"\xff", b"{}"])
async def test_a_dry_run_accepts_only_a_vm_request(body: bytes, tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=1) as nodes:
        other = nodes.sign(VmDeleted(), "vm-aaaaaaaaaaaaaaaa").signed.raw
        for refused in (body, other):
            answer = await nodes.client().post("/v1/placement", refused)
            assert answer.error() == (400, "usage")
        assert (await nodes.client().get("/v1/vms/nothing/why")).error() == (404, "not_found")


@pytest.mark.slow
async def test_a_cordoned_node_keeps_its_vms_and_takes_no_new_ones(tmp_path: Path, autojump_clock: Clock) -> None:
    """All nodes learn of the cordon, and it can be lifted. An invalid request is rejected."""
    async with running(tmp_path, voters=4, hosts=frozenset({1})) as nodes:
        vm_id, _ = await nodes.boot(index=1)
        await eventually(lambda: len(nodes[0].state.view.nodes()) == 4)
        for refused in (b"", b"{}", b'{"cordon": "shut"}', b'{"cordon": "\xff"}', b'{"cordon": "open", "x": 1}'):
            assert (await nodes.client(1).post("/v1/cordon", refused)).error() == (400, "usage")
        intent = nodes.sign(requested(await nodes.build(name="other"), name="other"))
        assert (await nodes.client(1).post("/v1/cordon", b'{"cordon": "cordoned"}')).json() == {"cordon": "cordoned"}
        await eventually(lambda: nodes[0].state.view.node(nodes.keys[1].node_id).cordon is Cordon.CORDONED)  # type: ignore[union-attr] # it has advertised
        told = (await nodes.client().post("/v1/placement", intent.signed.raw)).json()
        assert told["next_why"] == "every live node that can run VMs is cordoned"
        assert {node["name"]: node["why"] for node in told["nodes"]}["n1"] == "is cordoned"
        await nodes.phase(vm_id, "running")
        assert (await nodes.client(1).post("/v1/cordon", b'{"cordon": "open"}')).status == 200
        await eventually(lambda: nodes[0].state.view.node(nodes.keys[1].node_id).cordon is Cordon.OPEN)  # type: ignore[union-attr] # as above
        assert (await nodes.client().post("/v1/placement", intent.signed.raw)).json()["next_node"] == "n1"
