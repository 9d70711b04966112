"""What the key of a workflow's turn gets from the node that runs an app, when it asks through another node."""

from base64 import urlsafe_b64encode

import pytest
from msgspec.structs import asdict, replace

from formation import __version__
from formation.core.codec import decode
from formation.core.crypto.keys import KeyPair
from formation.core.event import AccountKeyRotated, VmDeleted, VmSubmitted
from formation.core.event.workflows import WorkflowEnded, WorkflowStarted
from formation.core.intent import sign_intent
from formation.core.model.guest_exec import READ_NOTES, Kind, Program, start_payload
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.workflow import Scope
from formation.state.change_feed import Level
from tests.unit.node.features.guest.test_guest_exec import FOLLOWER, Session
from tests.unit.node.nodes import OTHER, USER, advertised, eventually, requested, running

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]
TURN = KeyPair.generate()


def of_turn(nodes, *arguments, **options):
    intent = replace(nodes.sign(*arguments, **options).intent, key=TURN.public_key)
    return sign_intent(TURN.sign, intent, network_id=nodes.manifest.network_id).signed.raw


async def submit(nodes, event, object_id=USER.account_id):
    answer = await nodes.client(0).post("/v1/intents", nodes.sign(event, object_id).signed.raw)
    assert answer.status == 202, answer.body
    return answer.json()["object_id"]


async def upgrade(nodes):
    """These nodes advertise version 0."""
    await eventually(nodes[0].state.view.nodes)
    await nodes[0].state.append_event(advertised(nodes[0], version=__version__), nodes[0].key.node_id, level=Level.FINAL)


def started(name, **fields):
    common = {"kind": "test", "request": b"", "scope": Scope(), "nodes": (), "admits_own_nodes": False}
    return WorkflowStarted(name=name, workflow_id="1", **{"app": "shop"} | common | fields)


async def test_a_runner_gets_logs_and_probes_but_no_shell_and_nothing_after_its_turn(tmp_path):
    async with running(tmp_path, observers=1) as nodes:
        await upgrade(nodes)
        request = VmSubmitted(**asdict(requested(await nodes.build(), "web")), app=AppMember(app="shop", service="web"))
        await submit(nodes, started("change/shop", key=TURN.public_key))
        vm_id, client = await submit(nodes, request, ""), nodes.client(FOLLOWER)
        await nodes.phase(vm_id, "running", FOLLOWER)
        logs, commands = (
            urlsafe_b64encode(of_turn(nodes, None, vm_id, verb=verb)).decode() for verb in ("vm.attach", "vm.exec")
        )

        async def first_frame(program):
            async with client.open(
                "POST", "/v1/vms/web/exec", chunks=[], cut=True, headers={"formation_permit": commands}
            ) as call:
                session = Session(call)
                session.send(Kind.START, start_payload(program))
                return await session.next()

        assert (await client.get("/v1/vms/web/logs", formation_permit=logs)).status == 200
        assert (await first_frame(READ_NOTES)).kind is Kind.EXIT
        assert decode((await first_frame(Program(arguments=("echo", "data")))).data, list)[0] == "denied"
        assert (await client.get("/v1/vms/web/console", formation_permit=commands)).error() == (403, "denied")

        end = of_turn(nodes, WorkflowEnded(name="change/shop", workflow_id="1"), USER.account_id)
        for _ in range(2):
            assert (await client.post("/v1/intents", end)).status == 202
        assert (await client.get("/v1/vms/web/logs", formation_permit=logs)).error() == (403, "denied")
        assert (await client.post("/v1/intents", of_turn(nodes, VmDeleted(), vm_id))).error() == (403, "denied")


async def test_a_new_account_key_makes_each_standing_workflow_a_problem(tmp_path):
    async with running(tmp_path) as nodes:
        await upgrade(nodes)
        for event in (started("update/shop"), started("expiry/old", app="old"), started("drill/node/usb", app="")):
            await submit(nodes, event)
        await submit(nodes, AccountKeyRotated(new_key=OTHER.public_key))
        problems = [each for each in nodes[0].diagnostics.problems.shown() if "key was replaced" in each.text]
        assert [name in each.hint for name, each in zip(("usb", "old", "shop"), problems, strict=True)] == [True] * 3
