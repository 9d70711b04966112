"""No member can block the cluster or outlast its dismissal, on complete in-memory nodes."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest
import trio

from formation import __version__
from formation.core.codec import encode
from formation.core.errors import ConflictError, DeniedError
from formation.core.event import NodeAdmitted
from formation.core.event.voters import APPROVAL_OBJECT_ID, MOTION_VERB, VoterApproved
from formation.node.features.cluster import join_wire
from formation.state.checkpoint.tree import StateTree
from formation.state.machine.cluster.features import NEWEST_LEVEL, RECORDED_LEVELS
from formation.state.succession import initial_state, last_state
from tests.unit.node.features.cluster.test_joining import INVITATION, issue, join
from tests.unit.node.features.cluster.test_voter_api import cluster
from tests.unit.node.nodes import OTHER, USER, eventually, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


@pytest.mark.parametrize("version", [__version__, "0.2.0"])
async def test_an_older_member_does_not_block_a_revocation(tmp_path: Path, version: str) -> None:
    async with cluster(tmp_path, 1, 1, version=version) as nodes:
        await nodes.admit(1)
        assert (await issue(nodes)).status == 200
        await nodes.advertise(1, version="0.1.0")
        assert any("feature level" in each["text"] for each in nodes[0].status.summary()["warnings"])
        body = {"key": base64.b64encode(INVITATION.public_key).decode(), "voter": nodes.id(0), "is_revocation": True}
        assert (await nodes.client(0).post("/v1/invitations", json.dumps(body).encode())).status == 200
        with pytest.raises(DeniedError, match="revoked"):
            await join(nodes)


async def test_the_level_follows_the_oldest_member(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, 0, version="0.2.0") as nodes:
        await nodes.advertise(0, version=__version__)
        for version in RECORDED_LEVELS:
            await nodes.advertise(1, version=version)
            await eventually(lambda version=version: nodes[0].state.view.proven_level() == version)


@pytest.mark.parametrize(("protocol", "version"), list(join_wire.LEVELS.items())[1:])
async def test_an_older_machine_is_refused_and_keeps_its_token(tmp_path: Path, protocol: str, version: str) -> None:
    assert join_wire.LEVELS[join_wire.PROTOCOL] == NEWEST_LEVEL
    async with cluster(tmp_path, 1, 1) as nodes:
        await eventually(lambda: nodes[0].state.view.has_level(NEWEST_LEVEL))
        await issue(nodes)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(join_wire, "PROTOCOL", protocol)
            with pytest.raises(ConflictError, match=f"or later, but this machine runs {version}"):
                await join(nodes)
        assert not (await join(nodes)).is_unneeded


async def test_a_voter_that_has_always_claimed_to_be_older_can_be_dismissed(tmp_path: Path) -> None:
    async with cluster(tmp_path, 4, 1, administered=range(3), version="0.1.0") as nodes:
        await nodes.do(3, action="admit", node=nodes.id(4))
        await nodes.advertise(4)
        for index in range(3):
            await nodes.advertise(index, version=__version__)
        request = {"action": "propose", "remove": ["n3"], "dismiss": True}
        assert b"add --force" in (await nodes.post(0, **request)).body
        await nodes.do(0, **request, force=True, dry_run=True)
        assert not nodes[0].state.view.has_level(RECORDED_LEVELS[0])
        await nodes.do(0, USER, **request, force=True)
        await nodes.become(range(3))
        assert set(nodes[0].state.view.member_ids()) == set(map(nodes.id, range(3)))


async def test_a_forced_dismissal_leaves_no_older_worker_behind(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, 1, version="0.2.0") as nodes:
        await nodes.admit(3)
        for index in (1, 2):
            await nodes.advertise(index, version=__version__)
        await nodes.do(1, action="propose", remove=["n0"], dismiss=True, force=True)
        assert not nodes[1].state.view.has_level(RECORDED_LEVELS[0])


@pytest.mark.parametrize("host", [0, 3])
async def test_a_direct_proposal_dismisses_too(tmp_path: Path, host: int) -> None:
    async with cluster(tmp_path, 4, 1, version="0.2.0") as nodes:
        await nodes.admit(4)
        await nodes.write(host, NodeAdmitted(), nodes.id(3))
        await nodes.advertise(3, version="0.1.0")
        for index in range(3):
            await nodes.do(index, action="propose", add=["n4"], remove=["n3"], dismiss=True)
        await nodes.level()
        assert not nodes[0].state.view.may_write(nodes.id(3))


async def test_the_nodes_that_the_dismissing_account_invited_stay(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, 2, administered=range(2)) as nodes:
        await nodes.invite(3, by=2, account=USER)
        await nodes.invite(4, by=2, account=OTHER)
        await nodes.do(0, USER, action="propose", remove=["n2"], dismiss=True)
        await nodes.become(range(2))
        assert set(nodes[0].state.view.member_ids()) == set(map(nodes.id, (0, 1, 3)))


async def test_an_approval_with_a_later_height_counts_once(tmp_path: Path) -> None:
    """The admin signed a height that lay ahead, then added and removed the voter before the intent expired."""
    async with cluster(tmp_path, 2, 1, administered=range(3)) as nodes:
        await nodes.admit(2)
        signed_ms = now_ms()
        for change, count in (("add", 3), ("remove", 2)):
            await nodes.do(1, USER, action="propose", **{change: ["n2"]})
            await nodes.become(range(count))
        motion = nodes.motion(2)
        kept = nodes.sign(verb=MOTION_VERB, body=encode(motion), created_ms=signed_ms).signed.raw
        await nodes.write(0, VoterApproved(motion=motion, at_ms=now_ms(), intent=kept), APPROVAL_OBJECT_ID)
        await trio.sleep(5)
        assert [change["by"] for change in await nodes.pending()] == [["n0"]]


async def test_a_new_cluster_records_its_level_and_its_successor_keeps_it(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1, 0) as nodes:
        await eventually(lambda: nodes[0].state.view.has_level(NEWEST_LEVEL), 1)
        last, tree = last_state(nodes[0].state.replica), StateTree()
        for number, content in initial_state(last, founder=last.seats[0], survivors=()).buckets.items():
            tree.load_bucket(number, content)
        assert tree.get("features", "level") == encode(NEWEST_LEVEL)
