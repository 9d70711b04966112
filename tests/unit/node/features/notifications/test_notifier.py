"""Notifications from complete nodes, in virtual time."""

import json
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio

from formation.core.codec import encode
from formation.core.crypto.ownership import sign_ownership
from formation.core.errors import DeniedError, HostError
from formation.core.event import VmDesired
from formation.core.ids import NodeId
from formation.core.spec import Desired
from formation.node.features.notifications import notifier
from formation.node.features.notifications.api import OwnerApi
from formation.node.features.notifications.notifier import Destination
from formation.node.http.route import RouteRequest
from formation.node.owner.links import set_dashboard_address
from formation.node.owner.problem import Problem
from formation.node.owner.settings import FILE_NAME, PROTOCOL, Exchange
from tests.sim.machines import Cluster
from tests.sim.nodes.inbox import claim
from tests.unit.node.nodes import OTHER, USER

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]
deep = pytest.mark.deep("faults")

ACCOUNT, URL = USER.account_id, "ntfy://service.invalid/secret-topic"
TROUBLE = Problem(kind="test", text="trouble", hint="fix it")


class Home(Cluster):
    def __init__(self, folder, nursery, voters):
        super().__init__(folder, nursery, voters=voters, observers=0)
        self.calls, self.local_problems, self.error = [], [], ""

    def make(self, index):
        node = super().make(index)
        node.notifier.send = self._receive
        node.diagnostics.problems.add_source(lambda: self.local_problems if index == 0 else ())
        return node

    async def _run(self, index, *, task_status):
        async with trio.open_nursery() as nursery:
            await nursery.start(super()._run, index)
            nursery.start_soon(self[index].owners.run)
            nursery.start_soon(self[index].notifier.run)
            task_status.started()
            await self._ended[index].wait()
            nursery.cancel_scope.cancel()

    async def _receive(self, call):
        if not call.is_check:
            self.calls.append(call)
        return self.error

    async def messages(self, within_s):
        await trio.sleep(within_s)
        calls, self.calls = self.calls, []
        return [call.body for call in calls]


@asynccontextmanager
async def home(folder, voters, *, friends=()):
    async with trio.open_nursery() as nursery:
        nodes = Home(folder, nursery, voters)
        await nodes.start(nursery, *range(voters))
        await trio.sleep(3)
        for index in range(voters):
            await claim(nodes[index], OTHER if index in friends else USER)
        added = await nodes.client().post(f"/v1/notifications/{ACCOUNT}", json.dumps({"url": URL}).encode())
        assert (added.status, added.json()["nodes_behind"], b"secret" in added.body) == (200, [], False)
        yield nodes
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("lost", [0, pytest.param(1, marks=deep)])
async def test_either_machine_reports_the_death_of_the_other_once(tmp_path, lost):
    async with home(tmp_path, 2) as nodes:
        await nodes.cut_power(lost)
        (began,) = await nodes.messages(100)
        assert began.startswith(f"Problem: the machine n{lost} is offline, so no app can be changed\nHint: ")
        assert began.count("Problem: ") == 1
        await nodes.kill(1 - lost)
        await nodes.boot_machines(1 - lost)
        assert await nodes.messages(130) == []
        await nodes.boot_machines(lost)
        (ended,) = await nodes.messages(150)
        assert (ended.count("Ended: "), ended.count("Problem: ")) == (1, 0)


@deep
async def test_a_failover_is_reported_once_and_ordinary_work_is_not(tmp_path):
    async with home(tmp_path, 3) as nodes:
        vm_id = await nodes.run_vm(failover_s=120)
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), await nodes.run_vm("idle", failover_s=0))
        assert await nodes.messages(100) == []
        await nodes.cut_power(nodes.holder(vm_id))
        text = "".join(await nodes.messages(400))
        parts = ("is offline", "db is unavailable", "db failed over from", "db is unreachable", "Ended: db", "idle")
        assert [text.count(part) for part in parts] == [1, 1, 1, 0, 0, 0]


@deep
async def test_a_flapping_machine_causes_few_messages(tmp_path):
    async with home(tmp_path, 2) as nodes:
        leader = min(range(2), key=lambda index: nodes.keys[index].node_id)
        for _ in range(4):
            await nodes.cut_power(leader)
            await trio.sleep(100)
            await nodes.boot_machines(leader)
            await trio.sleep(150)
        assert [call.level for call in nodes.calls] == ["failure", "success", "failure"]


async def test_a_node_that_cannot_write_still_reports(tmp_path):
    async with home(tmp_path, 1) as nodes:
        (tmp_path / "n0" / FILE_NAME).with_suffix(".tmp").mkdir()
        nodes.local_problems += [TROUBLE, Problem(kind="theirs", text="private", hint="", account=OTHER.account_id)]
        assert await nodes.messages(150) == ["Problem: n0: trouble\nHint: fix it\n\nFormation node n0, cluster test"]
        with pytest.raises(HostError):
            await nodes[0].notifier.add(ACCOUNT, Destination(url=URL + "2"))
        assert len(nodes[0].notifier.destinations(ACCOUNT)) == 1


async def test_a_message_links_to_the_app_at_whichever_node_has_a_paired_device(tmp_path):
    async with home(tmp_path, 2) as nodes:
        await set_dashboard_address(nodes[1].owners, ACCOUNT, "https://192.0.2.1:4791")
        nodes.local_problems += [TROUBLE, Problem(kind="service", text="down", hint="", account=ACCOUNT, app="shop")]
        (message,) = await nodes.messages(150)
        assert "Hint: fix it\nhttps://192.0.2.1:4791/\n" in message
        assert "down\nhttps://192.0.2.1:4791/#/app/shop\n" in message
        assert {"kind": "service", "text": "down", "hint": "", "app": "shop", "owner": ACCOUNT} in nodes[
            0
        ].diagnostics.warnings()
        await nodes.cut_power(1)
        assert ["https://" in text for text in await nodes.messages(150)] == [False]


async def test_an_undelivered_message_survives_a_restart(tmp_path):
    async with home(tmp_path, 1) as nodes:
        nodes.local_problems, nodes.error = [TROUBLE], "refused"
        (attempt,) = await nodes.messages(100)
        assert "notify" in [one.get("kind") for one in nodes[0].status.summary()["warnings"]]
        await nodes.kill(0)
        nodes.error = ""
        await nodes.boot_machines(0)
        assert await nodes.messages(130) == [attempt]


@deep
async def test_retries_end(tmp_path, monkeypatch):
    monkeypatch.setattr(notifier, "ATTEMPT_COUNT_MAX", 3)
    async with home(tmp_path, 1) as nodes:
        nodes.local_problems, nodes.error = [TROUBLE], "refused"
        assert len(await nodes.messages(1200)) == 3


async def test_a_node_that_was_away_learns_of_changes(tmp_path):
    async with home(tmp_path, 2) as nodes:
        await nodes.kill(1)
        own, heartbeat = nodes[0].notifier, Destination(url="http://monitor.invalid", is_heartbeat=True)
        await own.remove(ACCOUNT, own.find(ACCOUNT, URL))
        await own.add(ACCOUNT, heartbeat)
        assert nodes[0].owners.nodes_behind(ACCOUNT) == [nodes.keys[1].node_id]
        await nodes.boot_machines(1)
        await trio.sleep(55)
        assert list(nodes[1].notifier.destinations(ACCOUNT).values()) == [heartbeat]
        assert [call.url for call in nodes.calls] == [heartbeat.url] * 2


async def test_the_node_of_a_friend_neither_gets_nor_calls_the_urls(tmp_path):
    async with home(tmp_path, 2, friends={1}) as nodes:
        own_id, friend_id = (key.node_id for key in nodes.keys)
        for key, node_id in ((OTHER, friend_id), (USER, own_id)):
            wrong = encode(Exchange(ownership=sign_ownership(key, account=ACCOUNT, node_id=node_id), entries=()))
            with pytest.raises(DeniedError):
                await nodes[1].p2p.request(own_id, PROTOCOL, wrong, response_size_max_bytes=4096)
            assert nodes[0].owners.owners_of(friend_id, [sign_ownership(key, account=ACCOUNT, node_id=node_id)]) == set()
        assert nodes[1].owners.owners_of(own_id, nodes[0].owners.ownerships()) == {ACCOUNT}
        assert nodes[1].owners.owners_of(NodeId("stranger"), ()) is None
        body = msgspec.json.encode(sign_ownership(USER, account=ACCOUNT, node_id=friend_id))
        remote = RouteRequest(path={}, query={}, body=body, is_local=False, is_admin=True, account_id=ACCOUNT, chunks=None)
        with pytest.raises(DeniedError, match="only for its owners"):
            await OwnerApi(nodes[1].local, nodes[1].owners, nodes[1].notifier).post_owner(remote)
        assert ACCOUNT not in (tmp_path / "n1" / FILE_NAME).read_text()


async def test_the_hint_for_a_damaged_file_brings_the_settings_back(tmp_path):
    async with home(tmp_path, 2) as nodes:
        await nodes.kill(1)
        (path := tmp_path / "n1" / FILE_NAME).write_text("{")
        await nodes.boot_machines(1)
        await trio.sleep(10)
        assert "move the file away" in str(nodes[1].status.summary()["warnings"])
        assert path.read_text() == "{"
        path.rename(tmp_path / "damaged")
        await nodes.kill(1)
        await nodes.boot_machines(1)
        await trio.sleep(3)
        await claim(nodes[1])
        assert list(nodes[1].notifier.destinations(ACCOUNT).values()) == [Destination(url=URL)]


async def test_an_owner_lists_tests_and_removes_a_destination(tmp_path):
    async with home(tmp_path, 1) as nodes:
        client, path, node_id = nodes.client(), f"/v1/notifications/{ACCOUNT}", nodes[0].key.node_id
        ownership = msgspec.json.encode(sign_ownership(USER, account=ACCOUNT, node_id=node_id))
        assert (await client.post("/v1/owners", ownership)).json() == {"nodes": [node_id]}
        (listed,) = (await client.get(path)).json()["destinations"]
        assert listed["error"] is None
        assert (await client.post(f"{path}/test", b"{}")).json()["destinations"] == [listed | {"error": ""}]
        assert (await client.post(f"{path}/remove", json.dumps({"name": URL}).encode())).json()["destinations"] == []
