"""Approvals change the committee one step at a time, on complete in-memory nodes."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from formation import __version__
from formation.core.codec import encode
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, UnavailableError
from formation.core.event import AccountKeyRotated, CommitteeProposed, Event, NodeAdmitted
from formation.core.event.invitation import InvitationIssued, InvitationRedeemed, issue_statement, redeem_statement
from formation.core.event.state import Seat
from formation.core.event.voters import APPROVAL_OBJECT_ID, MOTION_VERB, Motion, NodeLeft, VoterApproved
from formation.node.features.cluster import readiness
from formation.node.features.cluster.proposer import BUSY_POLL_S
from formation.state.change_feed import Level
from formation.state.checkpoint.schedule import CHECKPOINT_WANTED_INTERVAL_MS
from formation.state.machine.cluster.approvals import APPROVAL_COUNT_MAX, LIFETIME_MS
from tests.unit.node.asgi import Answer, Client, from_elsewhere
from tests.unit.node.nodes import OTHER, USER, Nodes, advertised, eventually, now_ms

pytestmark = pytest.mark.slow


class Cluster(Nodes):
    """Nodes that advertise the current version."""

    nursery: trio.Nursery
    version = __version__

    def advertisement(self, index: int, node: Any) -> Any:
        return advertised(node, version=self.version)

    def id(self, index: int) -> str:
        return self.keys[index].node_id

    async def write(self, index: int, event: Event, object_id: str) -> None:
        """Write an event, and wait until all running nodes have applied it."""
        with trio.fail_after(60):
            await self[index].state.append_event(event, object_id, level=Level.FINAL)
        await self.level()

    async def level(self) -> None:
        await self.await_height(max(node.state.status().height for node in self.running.values()))

    async def kill(self, index: int) -> None:
        await self.stop(index)
        del self.running[index]
        await eventually(
            lambda: not any(p.connected for n in self.running.values() for p in n.p2p.peers() if p.node_id == self.id(index))
        )

    async def advertise(self, index: int, **changes: Any) -> None:
        await eventually(lambda: self[index].state.status().may_write)
        event = advertised(self[index], **{"version": self.version} | changes)
        try:
            await self.write(index, event, self.id(index))
        except UnavailableError:
            # A snapshot has interrupted the write. A real node repeats it too.
            await self.write(index, event, self.id(index))

    async def admit(self, *indices: int) -> None:
        for index in indices:
            await self.write(0, NodeAdmitted(), self.id(index))
            await self.advertise(index)

    async def invite(self, index: int, *, by: int = 0, account: KeyPair | None = None) -> None:
        """Issue and redeem an invitation as a voter. The node is promoted only after `advertise`."""
        key, network_id, expires_ms = KeyPair.generate(), self.manifest.network_id, now_ms() + 600_000
        request = issue_statement(
            network_id, invitation=key.public_key, issuer=self.id(by), expires_ms=expires_ms, is_voter=True
        )
        signer, signature = (account.account_id, account.sign(request)) if account else ("", b"")
        issued = InvitationIssued(expires_ms=expires_ms, is_voter=True, account=signer, signature=signature)
        await self.write(by, issued, key.public_key.hex())
        signature = key.sign(redeem_statement(network_id, node_id=self.id(index), name=f"n{index}"))
        await self.write(
            by, InvitationRedeemed(invitation=key.public_key, name=f"n{index}", signature=signature), self.id(index)
        )

    async def post(self, index: int, **request: Any) -> Answer:
        await self.level()
        return await self.client(index).post("/v1/voters", json.dumps(request).encode())

    async def do(self, index: int, account: KeyPair | None = None, **request: Any) -> Any:
        """Run a command as the CLI does, signed if there is an account."""
        if account is not None:
            plan = await self.post(index, **request, dry_run=True)
            assert plan.status == 200, plan.body
            motions = [base64.b64decode(each["motion"]) for each in plan.json()["motions"]]
            intents = [self.sign(key=account, verb=MOTION_VERB, body=each).signed.raw for each in motions]
            request = {"action": "submit", "intents": [base64.b64encode(each).decode() for each in intents]}
        answer = await self.post(index, **request)
        assert answer.status == 200, answer.body
        return answer.json()

    async def pending(self, index: int = 0) -> list[dict[str, Any]]:
        await self.level()
        found: list[dict[str, Any]] = (await self.client(index).get("/v1/voters")).json()["proposals"]
        return found

    async def become(self, indices: Iterable[int]) -> None:
        """Wait until all running nodes see these voters."""
        wanted = set(map(self.id, indices))
        await eventually(lambda: all(set(node.state.view.voter_ids()) == wanted for node in self.running.values()), 120)

    async def stay(self, indices: Iterable[int]) -> None:
        await trio.sleep(4 * BUSY_POLL_S)
        assert set(self[min(self.running)].state.view.voter_ids()) == set(map(self.id, indices))

    def motion(self, index: int, **changes: Any) -> Motion:
        seat = Seat(f"n{index}", self.keys[index].public_key, (f"/memory/{self.id(index)}",))
        fields = {"add": (seat,), "remove": (), "is_dismissal": False, "is_forced": False, "is_withdrawn": False}
        return Motion(**fields | {"height": self[0].state.status().height} | changes)


@asynccontextmanager
async def cluster(
    folder: Path, voters: int, others: int, *, administered: Iterable[int] = (), version: str = __version__
) -> AsyncIterator[Cluster]:
    nodes = Cluster(folder, voters=voters, observers=others)
    nodes.version = version
    nodes.admins = dict.fromkeys(administered, frozenset({USER.account_id}))
    async with trio.open_nursery() as nodes.nursery:
        await nodes.start(nodes.nursery, *range(voters + others))
        await eventually(lambda: all(len(node.state.view.nodes(Level.FINAL)) == voters for node in nodes.running.values()))
        yield nodes
        nodes.nursery.cancel_scope.cancel()


async def test_several_candidates_go_through_one_after_another_across_a_restart(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    """The second operator gives another address. The approval of n3 outlasts an epoch and a restart from a checkpoint."""
    async with cluster(tmp_path, 2, 2) as nodes:
        await nodes.admit(2, 3)
        await nodes.do(0, action="propose", add=["n2"])
        await nodes.do(0, action="propose", add=["n3"])
        first, second = await nodes.pending(1)
        assert (first["command"], first["by"], first["missing"]) == ("formation voter approve n2", ["n0"], ["n1"])
        assert second["add"][0]["node_id"] == nodes.id(3)
        await nodes.do(1, action="propose", add=[f"n2={nodes.id(2)}@/ip4/192.0.2.9/tcp/1"])
        await nodes.become(range(3))
        await trio.sleep(CHECKPOINT_WANTED_INTERVAL_MS / 1000)
        assert (await nodes.client().post("/v1/state/checkpoint", b"{}")).status == 200
        await nodes.kill(0)
        await nodes.start(nodes.nursery, 0)
        await nodes.stay(range(3))
        assert nodes[0].state.replica.state.approvals.held == nodes[1].state.replica.state.approvals.held != {}
        assert nodes[0].state.replica.state.approvals.changed == nodes[1].state.replica.state.approvals.changed != {}
        await nodes.do(2, action="approve", nodes=["n3"])
        await nodes.become(range(4))
        for request in ({"action": "approve", "nodes": ["n3"]}, {"action": "propose", "add": ["n3"]}):
            assert (await nodes.do(1, **request))["proposals"] == []


async def test_voters_that_disagree_on_the_next_change_take_turns(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """Only n0 would add the offline n2, which is first in line."""
    async with cluster(tmp_path, 2, 2) as nodes:
        await nodes.admit(2, 3)
        await nodes.kill(2)
        await nodes.write(
            0, VoterApproved(motion=nodes.motion(2, is_forced=True), at_ms=now_ms(), intent=b""), APPROVAL_OBJECT_ID
        )
        for index, added in ((1, 2), (0, 3), (1, 3)):
            await nodes.write(index, VoterApproved(motion=nodes.motion(added), at_ms=now_ms(), intent=b""), APPROVAL_OBJECT_ID)
        await eventually(lambda: nodes.id(3) in nodes[0].state.view.voter_ids())


async def test_invitations_alone_make_three_voters_but_not_four(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 1, 3) as nodes:
        for index in (1, 2, 3):
            await nodes.invite(index)
        async with trio.open_nursery() as nursery:
            for index in (1, 2, 3):
                nursery.start_soon(nodes.advertise, index)
        await eventually(lambda: len(nodes[0].state.view.voter_ids()) == 3)
        voters = [index for index in range(4) if nodes.id(index) in nodes[0].state.view.voter_ids()]
        await nodes.stay(voters)
        (waiting,) = await nodes.pending()
        assert waiting["by"] == ["n0"]
        await nodes.do(voters[1], action="approve", nodes=[waiting["add"][0]["name"]])
        await nodes.become(range(4))


async def test_a_founder_does_not_approve_a_third_voter_by_itself(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 2, 1) as nodes:
        await nodes.invite(2)
        await nodes.advertise(2)
        await nodes.stay(range(2))


async def test_an_admin_invitation_counts_at_its_voters_and_only_once(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 3, 1, administered=[0, 1, 2]) as nodes:
        await nodes.invite(3, account=USER)
        await nodes.advertise(3)
        await nodes.become(range(4))
        await nodes.do(0, USER, action="propose", remove=["n3"])
        await nodes.become(range(3))
        await nodes.stay(range(3))
        assert await nodes.pending() == []


async def test_an_account_counts_only_at_the_voters_that_it_administers(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 4, 1, administered=[1]) as nodes:
        await nodes.admit(4)
        assert (await nodes.do(0, OTHER, action="propose", add=["n4"]))["proposals"][0]["by"] == ["n0"]
        assert (await nodes.do(0, USER, action="propose", add=["n4"]))["proposals"][0]["by"] == ["n0", "n1"]
        # A voter's own operator overrides the account, and the account's withdrawal reaches its voters too.
        await nodes.do(1, action="withdraw", nodes=["n4"])
        await nodes.stay(range(4))
        assert (await nodes.pending())[0]["by"] == ["n0"]
        assert (await nodes.do(0, USER, action="approve", nodes=["n4"]))["proposals"][0]["by"] == ["n0", "n1"]
        assert (await nodes.do(0, USER, action="withdraw"))["proposals"] == []


async def test_a_voter_cannot_forge_alter_or_replay_a_signed_motion(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 3, 2, administered=[1, 2]) as nodes:
        await nodes.admit(3, 4)

        async def carry(motion: Motion, intent: bytes) -> None:
            await nodes.write(0, VoterApproved(motion=motion, at_ms=now_ms(), intent=intent), APPROVAL_OBJECT_ID)

        body = encode(nodes.motion(4))
        genuine = nodes.sign(verb=MOTION_VERB, body=body).signed.raw
        forged = (
            b"junk",
            genuine[:-1] + bytes([genuine[-1] ^ 1]),
            nodes.sign(verb="vm.attach", body=body).signed.raw,
            nodes.sign(verb=MOTION_VERB, body=body, network_id=bytes(32)).signed.raw,
            nodes.sign(verb=MOTION_VERB, body=body, created_ms=now_ms() - LIFETIME_MS).signed.raw,
        )
        for intent in forged:
            await carry(nodes.motion(4), intent)
            await nodes.stay(range(3))
            assert (await nodes.pending())[0]["by"] == ["n0"]
        # The intent counts for the node that it names, not for the one in the event.
        await carry(nodes.motion(3), genuine)
        await nodes.become([0, 1, 2, 4])
        await nodes.do(0, USER, action="propose", remove=["n4"])
        await nodes.become(range(3))
        await carry(nodes.motion(4), genuine)
        await nodes.stay(range(3))
        # Nor does a key count after its rotation.
        old = nodes.sign(verb=MOTION_VERB, body=encode(nodes.motion(3))).signed.raw
        rotation = nodes.sign(AccountKeyRotated(new_key=OTHER.public_key), USER.account_id)
        await nodes[0].state.append_intent(rotation, level=Level.FINAL)
        await carry(nodes.motion(3), old)
        await nodes.stay(range(3))


async def test_a_motion_with_a_false_height_does_not_outlast_a_later_change(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    """The client cannot check the height that a voter gives it to sign. Here n0 named one that lay ahead."""
    async with cluster(tmp_path, 3, 1, administered=[1, 2, 3]) as nodes:
        await nodes.admit(3)
        await nodes.do(1, USER, action="propose", add=["n3"])
        await nodes.become(range(4))
        await nodes.do(1, USER, action="propose", remove=["n3"])
        await nodes.become(range(3))
        await nodes.level()
        motion = nodes.motion(3)
        kept = nodes.sign(verb=MOTION_VERB, body=encode(motion), created_ms=now_ms() - 3_600_000).signed.raw
        await nodes.write(0, VoterApproved(motion=motion, at_ms=now_ms(), intent=kept), APPROVAL_OBJECT_ID)
        await nodes.stay(range(3))
        assert (await nodes.pending())[0]["by"] == ["n0"]


async def test_the_relay_between_the_remaining_voters_keeps_its_vote(
    tmp_path: Path, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """n1 and n2 are behind NAT, and reach each other only through n0."""
    async with cluster(tmp_path, 3, 0) as nodes:
        behind_nat, real = {nodes.id(1), nodes.id(2)}, readiness.direct_peers
        with monkeypatch.context() as patch:
            patch.setattr(
                readiness, "direct_peers", lambda local: real(local) - (behind_nat if local.node_id in behind_nat else set())
            )
            assert (await nodes.post(0, action="propose", remove=["n1"], dry_run=True)).status == 200
            refused = await nodes.post(0, action="propose", remove=["n0"])
            assert refused.error() == (409, "conflict")
            assert "n1, n2" in refused.json()["detail"]
            await nodes.do(0, action="propose", remove=["n0"], force=True)
            await nodes.stay(range(3))
        await nodes.become([1, 2])


async def test_approvals_expire_and_are_bounded(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 2, 1) as nodes:
        await nodes.admit(2)
        old = VoterApproved(motion=nodes.motion(2), at_ms=now_ms() - LIFETIME_MS + 5_000, intent=b"")
        await nodes.write(0, old, APPROVAL_OBJECT_ID)
        assert len(await nodes.pending()) == 1
        await trio.sleep(5)
        assert (await nodes.do(1, action="propose", add=["n2"]))["proposals"][0]["by"] == ["n1"]

        def ghost(number: int) -> VoterApproved:
            motion = nodes.motion(2, add=(Seat("ghost", bytes([number + 100]) * 32, ("/memory/x",)),))
            return VoterApproved(motion=motion, at_ms=now_ms(), intent=b"")

        for number in range(APPROVAL_COUNT_MAX):
            nodes[0].state.append_event_nowait(ghost(number), APPROVAL_OBJECT_ID)
        with pytest.raises(ConflictError, match="limit"):
            await nodes.write(0, ghost(APPROVAL_COUNT_MAX), APPROVAL_OBJECT_ID)


async def test_a_name_that_two_members_claim_is_refused(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 1, 2) as nodes:
        await nodes.admit(1, 2)
        await nodes.advertise(2, name="n1")
        refused = await nodes.post(0, action="propose", add=["n1"])
        assert refused.error() == (409, "conflict")
        assert nodes.id(2) in refused.json()["detail"]
        await nodes.do(0, action="propose", add=[nodes.id(1)])
        await nodes.become(range(2))
        assert (await nodes.post(0, action="propose", add=["n1"])).error() == (409, "conflict")
        assert (await nodes.do(0, action="propose", add=[nodes.id(2)]))["proposals"][0]["command"].endswith(nodes.id(2))
        await nodes.do(1, action="approve", nodes=[nodes.id(2)])
        await nodes.become(range(3))
        assert len({seat.name for seat in nodes[0].state.replica.state.committee.seats}) == 3


async def test_a_change_waits_until_the_next_committee_would_work(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """An offline candidate is refused, and if it was approved before, it does not hold up the next one."""
    async with cluster(tmp_path, 3, 2, administered=[1]) as nodes:
        await nodes.admit(3, 4)
        await nodes.do(0, action="propose", add=["n3"])
        await nodes.kill(3)
        assert "not connected" in (await nodes.post(1, action="propose", add=["n3"])).json()["detail"]
        (held,) = (await nodes.do(0, USER, action="approve", nodes=["n3"]))["proposals"]
        assert (held["by"], held["waiting"]["text"]) == (["n0", "n1"], "n3 is not connected to this node")
        await nodes.kill(2)
        assert "only 1 of the 2 voters" in (await nodes.post(0, action="propose", remove=["n1"])).json()["detail"]
        await nodes.do(0, USER, action="propose", add=["n4"])
        await nodes.become([0, 1, 2, 4])


async def test_a_removed_founder_stays_a_member_and_a_dead_voter_can_be_dismissed(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with cluster(tmp_path, 3, 1, administered=range(4)) as nodes:
        await nodes.admit(3)
        await nodes.do(1, USER, action="propose", add=["n3"])
        await nodes.become(range(4))
        await nodes.kill(3)
        tolerance = (await nodes.client().get("/v1/status")).json()["network"]["tolerance"]
        assert (tolerance["failure_count"], tolerance["failure_count_now"], tolerance["byzantine_count_now"]) == (1, 0, 0)
        assert tolerance["command"] == "formation voter remove n3 --dismiss"
        await nodes.do(1, USER, action="propose", remove=["n3"], dismiss=True)
        await nodes.become(range(3))
        await nodes.do(1, USER, action="propose", remove=["n2"])
        await nodes.become(range(2))
        assert {node["name"] for node in (await nodes.client().get("/v1/nodes")).json()} == {"n0", "n1", "n2"}
        assert (await nodes.do(2, action="propose", remove=["n2"]))["proposals"] == []


async def test_a_voter_resigns_alone_unless_that_lowers_the_byzantine_bound(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with cluster(tmp_path, 4, 1) as nodes:
        await nodes.admit(4)

        async def leave(index: int) -> Answer:
            return await nodes.client(index).post("/v1/leave", b"{}")

        await nodes.do(0, action="propose", remove=["n0"])
        await nodes.stay(range(4))
        assert "still votes" in (await leave(0)).json()["detail"]
        with pytest.raises(ConflictError, match="give up its seat"):
            await nodes.write(0, NodeLeft(), nodes.id(0))
        for index in (1, 2):
            await nodes.do(index, action="approve", nodes=["n0"])
        for index in (0, 1, 2):
            await nodes.do(index, action="propose", remove=[f"n{index}"])
            await nodes.become(range(index + 1, 4))
            assert [(await leave(index)).json()["may_write"] for _ in range(2)] == [False, False]
            await nodes.kill(index)
        assert "last voter" in (await leave(3)).json()["detail"]
        assert {node.name for node in nodes[3].state.view.nodes()} == {"n3", "n4"}
        assert (await Client(from_elsewhere(nodes.api(4))).post("/v1/leave", b"{}")).error() == (403, "denied")
        assert (await leave(4)).status == 200


async def test_a_node_with_a_vm_cannot_leave(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with cluster(tmp_path, 2, 0) as nodes:
        await nodes.boot()
        await nodes.do(0, action="propose", remove=["n0"])
        await nodes.become([1])
        assert "stranded on this node: web" in (await nodes.client().post("/v1/leave", b"{}")).json()["detail"]


async def test_an_older_member_is_named_and_leaves_only_the_released_sizes(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with cluster(tmp_path, 4, 1, version="0.2.0") as nodes:
        await nodes.admit(4)
        await nodes.advertise(3, version="0.1.0")
        refused = await nodes.post(0, action="propose", add=["n4"])
        assert "needs version 0.2.0 on all nodes; older or unknown: n3" in refused.json()["detail"]
        for index in range(3):
            await nodes.do(index, action="propose", add=["n4"], remove=["n3"])
        await nodes.become([0, 1, 2, 4])
        assert not nodes[0].state.replica.state.approvals.changed


async def test_a_withdrawal_that_cannot_be_recorded_names_the_older_member(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with cluster(tmp_path, 2, 1, version="0.2.0") as nodes:
        await nodes.admit(2)
        await nodes.do(0, action="propose", add=["n2"])
        await nodes.advertise(2, version="0.1.0")
        assert "older: n2" in (await nodes.post(0, action="withdraw", nodes=["n2"])).json()["detail"]
        await nodes.do(0, action="dismiss", node="n2")
        assert await nodes.pending() == []


async def test_a_change_that_was_proposed_before_the_upgrade_can_be_finished(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with cluster(tmp_path, 2, 1) as nodes:
        await nodes.admit(2)
        seats = (*nodes[0].state.replica.state.committee.seats, *nodes.motion(2).add)
        await nodes.write(0, CommitteeProposed(voters=seats), "epoch/1")
        await nodes.stay(range(2))
        await nodes.do(1, action="approve", nodes=["n2"])
        await nodes.become(range(3))
