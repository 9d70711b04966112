"""The HTTP API of complete nodes, called through ASGI."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import structlog.testing
import trio
import trio.testing

from formation.core import errors
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError, HostError
from formation.core.event import (
    AccountRegistered,
    NodeAdmitted,
    NodeAdvertised,
    NodeDismissed,
    OwnershipTransferred,
    VmClaimed,
    VmDeleted,
    VmDescribed,
    VmDesired,
)
from formation.core.ids import vm_id_of
from formation.core.intent import FUTURE_MS_MAX, SignedIntent
from formation.core.spec import Desired, PortMap
from formation.node import submit
from formation.node.http.problem import error_json, only_formation_error
from formation.node.http.route import REQUEST_SIZE_MAX_BYTES
from formation.node.http.sse import FOLLOWER_COUNT_MAX, KEEP_ALIVE_S
from formation.node.proxy.log_reader import LOG_TAIL_LINES_MAX
from formation.node.submit import EFFECT_TIMEOUT_S, INTENT_SIZE_MAX_BYTES
from formation.pack.builder.image import BuildProgress
from formation.state.change_feed import Feed, Level
from formation.vmm.service import sweeper
from tests.unit.node.asgi import Answer, Client
from tests.unit.node.nodes import (
    NO_IMAGE,
    OTHER,
    USER,
    Nodes,
    advertised,
    context,
    eventually,
    now_ms,
    requested,
    running,
)

Clock = trio.abc.Clock


def with_broken_status(nodes: Nodes, error: Exception) -> Client:
    nodes[0].survey.refresh = AsyncMock(side_effect=error)
    return nodes.client()


def with_broken_builds(nodes: Nodes, error: Exception) -> Client:
    async def build_image(context_dir: Path, *, progress: Callable[[BuildProgress], None], **_: Any) -> None:
        for n in range(1000):
            progress(BuildProgress(step="layer", text=str(n)))
        await trio.lowlevel.checkpoint()
        raise error

    nodes[0].pack.build_image = build_image
    return nodes.client()


# --- reads -----------------------------------------------------------------------------------------------------------


async def test_objects_are_listed_and_found_by_id_name_or_prefix(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        client = nodes.client()
        vm_id, _ = await nodes.boot()
        digest = nodes[0].state.view.images()[0].digest
        assert (await client.get("/v1/status")).json()["vms"] == {"running": 1}
        assert [node["name"] for node in (await client.get("/v1/nodes")).json()] == ["n0"]
        assert [vm["vm_id"] for vm in (await client.get("/v1/vms")).json()] == [vm_id]
        assert [image["digest"] for image in (await client.get("/v1/images")).json()] == [digest]
        for ref in (vm_id, "web", vm_id[:8], vm_id[3:9]):
            assert (await client.get(f"/v1/vms/{ref}")).json()["vm_id"] == vm_id
        for ref in (digest, "hello", digest[:14], digest[7:14]):
            assert (await client.get(f"/v1/images/{ref}")).json()["digest"] == digest


async def test_an_account_registers_itself(tmp_path: Path, autojump_clock: Clock) -> None:
    """The response names the account even though the intent has no object id."""
    async with running(tmp_path) as nodes:
        answer = await nodes.client().post("/v1/intents", nodes.sign(AccountRegistered(label="ann")).signed.raw)
        assert (answer.status, answer.json()["object_id"]) == (202, USER.account_id)
        assert (await nodes.client().get("/v1/accounts")).json() == [{"account_id": USER.account_id, "label": "ann"}]


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/v1/vms/nothing", 404),
        ("GET", "/v1/images/nothing", 404),
        ("GET", "/v1/vms/nothing/logs", 404),
        ("GET", "/v1/vms/nothing/console", 404),
        ("POST", "/v1/vms/nothing/console/input", 404),
        ("GET", "/", 404),
        ("GET", "/v2/vms", 404),
        ("GET", "/v1/vms/a/b/c", 404),
    ],
)
async def test_unknown_objects_and_routes_are_not_found(
    method: str, path: str, status: int, tmp_path: Path, autojump_clock: Clock
) -> None:
    async with running(tmp_path) as nodes:
        assert (await nodes.client().request(method, path)).error() == (status, "not_found")


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [("POST", "/v1/status", "GET, HEAD"), ("GET", "/v1/intents", "POST"), ("DELETE", "/v1/voters", "GET, HEAD, POST")],
)
async def test_a_wrong_method_gets_the_allowed_methods(
    method: str, path: str, allowed: str, tmp_path: Path, autojump_clock: Clock
) -> None:
    """RFC 9110 section 15.5.6."""
    async with running(tmp_path) as nodes:
        answer = await nodes.client().request(method, path)
        assert (answer.error(), answer.headers["allow"]) == ((405, "usage"), allowed)


@pytest.mark.parametrize("query", ["dry_run=True", "dry_run=yes", "dry_run", "dry_run=1&dry_run=0"])
async def test_a_misspelt_dry_run_is_rejected_and_not_run(query: str, tmp_path: Path, autojump_clock: Clock) -> None:
    """Python's HTTP libraries send a bool as `True`."""
    async with running(tmp_path) as nodes:
        assert (await nodes.client().request("POST", "/v1/images/prune", query=query)).error() == (400, "usage")


async def test_json_with_invalid_utf8_is_a_usage_error(tmp_path: Path, autojump_clock: Clock) -> None:
    """msgspec does not raise one of its own errors for this."""
    async with running(tmp_path) as nodes:
        for path, body in (("cordon", b'{"cordon": "\xff"}'), ("log/level", b'{"level": "\xff"}')):
            assert (await nodes.client().post(f"/v1/{path}", body)).error() == (400, "usage")


async def test_an_image_may_be_named_like_a_route(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        digest = await nodes.build(name="build")
        assert (await nodes.client().get("/v1/images/build")).json()["digest"] == digest


async def test_a_name_that_two_accounts_use_is_a_conflict(tmp_path: Path, autojump_clock: Clock) -> None:
    """Names are unique only within an account. The id is still unambiguous."""
    async with running(tmp_path) as nodes:
        image = await nodes.build()
        await nodes.create(image)
        vm_id = await nodes.create(image, key=OTHER)
        assert (await nodes.client().get("/v1/vms/web")).error() == (409, "conflict")
        assert (await nodes.client().get(f"/v1/vms/{vm_id}")).status == 200


# --- errors ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (errors.UsageError, 400),
        (errors.DeniedError, 403),
        (errors.NotFoundError, 404),
        (errors.ConflictError, 409),
        (errors.UnavailableError, 503),
        (errors.QuorumError, 503),
        (errors.HostError, 500),
        (errors.FormationError, 500),
        (errors.RemoteFault, 500),
    ],
)
async def test_each_error_has_its_status(
    error: type[FormationError], status: int, tmp_path: Path, autojump_clock: Clock
) -> None:
    async with running(tmp_path) as nodes:
        answer = await with_broken_status(nodes, error("so it is", hint="do that")).get("/v1/status")
        assert answer.status == status
        assert answer.error() == (status, error.code)
        assert (answer.json()["detail"], answer.json()["hint"]) == ("so it is", "do that")


def test_error_json_has_only_code_message_and_hint() -> None:
    assert error_json(HostError("full", hint="make room")) == {
        "error": {"code": "host", "message": "full", "hint": "make room"}
    }


@pytest.mark.slow
async def test_an_internal_error_leaks_no_details(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        answer = await with_broken_status(nodes, RuntimeError("secret")).get("/v1/status")
        assert answer.error() == (500, "failed")
        assert b"secret" not in answer.body
        assert b"Traceback" not in answer.body


def test_a_lone_formation_error_is_extracted_from_a_group() -> None:
    """Nested groups are searched. A group that also holds another exception gives None."""
    inner = HostError("full")
    assert only_formation_error(BaseExceptionGroup("", [ExceptionGroup("", [inner])])) is inner
    assert only_formation_error(BaseExceptionGroup("", [inner, ValueError()])) is None


# --- intents ---------------------------------------------------------------------------------------------------------


async def test_an_intent_is_acknowledged_once_certified(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        intent = nodes.sign(requested(await nodes.build()))
        answer = await nodes.client().post("/v1/intents", intent.signed.raw)
        assert answer.status == 202
        assert set(answer.json()) == {"object_id", "trace_id", "token"}
        vm = nodes[0].state.view.vm(answer.json()["object_id"])
        assert vm is not None
        assert (vm.owner, vm.trace_id) == (USER.account_id, answer.json()["trace_id"])


async def test_a_repeated_intent_is_idempotent(tmp_path: Path, autojump_clock: Clock) -> None:
    """This also holds when the repeat goes to another node."""
    async with running(tmp_path, voters=4) as nodes:
        intent = nodes.sign(requested(await nodes.build())).signed.raw
        answers = [await nodes.client().post("/v1/intents", intent) for _ in range(2)]
        await eventually(lambda: bool(nodes[1].state.view.vms()))
        answers.append(await nodes.client(1).post("/v1/intents", intent))
        assert [answer.status for answer in answers] == [202] * 3
        assert len({(answer.json()["object_id"], answer.json()["trace_id"]) for answer in answers}) == 1
        assert len(nodes[1].state.view.vms()) == 1


async def test_later_intents_keep_the_vms_trace_id(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        vm = nodes[0].state.view.vm(vm_id)
        assert vm is not None
        for event in (VmDesired(desired=Desired.STOPPED, generation=1), VmDeleted()):
            answer = await nodes.client().post("/v1/intents", nodes.sign(event, vm_id).signed.raw)
            assert answer.status == 202
            assert (answer.json()["object_id"], answer.json()["trace_id"]) == (vm_id, vm.trace_id)
        await eventually(lambda: not nodes[0].vmm.statistics()["held"])


MakeIntent = Callable[[Nodes, str], SignedIntent]


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda nodes, image: nodes.sign(requested(image), network_id=b"x" * 32), (403, "denied")),
        (lambda nodes, image: nodes.sign(requested(image), created_ms=now_ms() - 60_001), (403, "denied")),
        (lambda nodes, image: nodes.sign(requested(image), created_ms=now_ms() + FUTURE_MS_MAX + 1000), (403, "denied")),
        (lambda nodes, image: nodes.sign(verb="vm.exploded"), (400, "usage")),
        (lambda nodes, image: nodes.sign(verb="vm.attach"), (400, "usage")),
        (lambda nodes, image: nodes.sign(verb="vm.requested"), (400, "usage")),
        (lambda nodes, image: nodes.sign(verb="vm.requested", body=b"\xff"), (400, "usage")),
        (lambda nodes, image: nodes.sign(VmClaimed(why="I like it", ttl_ms=60_000), "vm-aaaaaaaaaaaaaaaa"), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image), "vm-aaaaaaaaaaaaaaaa"), (400, "usage")),
        (lambda nodes, image: nodes.sign(AccountRegistered(label="x"), OTHER.account_id), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(NO_IMAGE)), (404, "not_found")),
        (lambda nodes, image: nodes.sign(requested("latest")), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image, "No Name")), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image, vcpus=0)), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image, vcpus=2**64 - 1)), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image, memory_mib=1)), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image, generation=1 << 63)), (400, "usage")),
        (
            lambda nodes, image: nodes.sign(VmDesired(desired=Desired.STOPPED, generation=-1), "vm-aaaaaaaaaaaaaaaa"),
            (400, "usage"),
        ),
        (lambda nodes, image: nodes.sign(requested(image, disk_gib=-1)), (400, "usage")),
        (lambda nodes, image: nodes.sign(requested(image, env={"A=": "b"})), (400, "usage")),
        (
            lambda nodes, image: nodes.sign(requested(image, publish=(PortMap(80, "tcp", 0), PortMap(80, "tcp", 0)))),
            (400, "usage"),
        ),
        (lambda nodes, image: nodes.sign(VmDeleted(), "vm-aaaaaaaaaaaaaaaa"), (404, "not_found")),
        (lambda nodes, image: nodes.sign(VmDeleted(), "web"), (400, "usage")),
        (lambda nodes, image: nodes.sign(VmDeleted()), (400, "usage")),
    ],
)
async def test_an_invalid_intent_is_rejected_and_not_written(
    make: MakeIntent, expected: tuple[int, str], tmp_path: Path, autojump_clock: Clock
) -> None:
    async with running(tmp_path) as nodes:
        intent = make(nodes, await nodes.build())
        answer = await nodes.client().post("/v1/intents", intent.signed.raw)
        assert answer.error() == expected
        assert answer.json()["hint"]
        assert not nodes[0].state._was_carried(intent.digest)


@pytest.mark.parametrize("body", [b"", b"hello", b"\x84" * 100, b"x" * (INTENT_SIZE_MAX_BYTES + 1)])
async def test_a_body_that_is_not_an_intent_is_rejected(body: bytes, tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        assert (await nodes.client().post("/v1/intents", [body, b""])).error() == (400, "usage")


async def test_a_vm_name_is_unique_per_account(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        image = await nodes.build()
        await nodes.create(image)
        answer = await nodes.client().post("/v1/intents", nodes.sign(requested(image)).signed.raw)
        assert answer.error() == (409, "conflict")
        assert "formation vm delete web" in answer.json()["hint"]
        await nodes.create(image, key=OTHER)


async def test_only_the_owner_changes_a_vm(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id = await nodes.create(await nodes.build())
        answer = await nodes.client().post("/v1/intents", nodes.sign(VmDeleted(), vm_id, key=OTHER).signed.raw)
        assert answer.error() == (403, "denied")
        assert nodes[0].state.view.vm(vm_id) is not None


async def test_starting_a_running_vm_is_a_conflict(tmp_path: Path, autojump_clock: Clock) -> None:
    """Resending an intent that was already accepted is not a conflict."""
    async with running(tmp_path) as nodes:
        vm_id = await nodes.create(await nodes.build())
        await eventually(lambda: phase_of(nodes, vm_id) == "running")
        again = nodes.sign(VmDesired(desired=Desired.RUNNING, generation=1), vm_id)
        answer = await nodes.client().post("/v1/intents", again.signed.raw)
        assert answer.error() == (409, "conflict")
        assert "it is running" in answer.json()["detail"]
        stop = nodes.sign(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        assert (await nodes.client().post("/v1/intents", stop.signed.raw)).status == 202
        await eventually(lambda: phase_of(nodes, vm_id) == "stopped")
        assert (await nodes.client().post("/v1/intents", stop.signed.raw)).status == 202


def phase_of(nodes: Nodes, vm_id: str) -> str:
    record = nodes[0].state.view.vm(vm_id)
    return record.status.phase.value if record is not None else ""


async def test_a_deletion_is_acknowledged_once_final(tmp_path: Path, autojump_clock: Clock) -> None:
    """A deletion takes effect only when the spine has ordered it."""
    async with running(tmp_path, voters=4, hosts=frozenset()) as nodes:
        vm_id = await nodes.create(await nodes.build())
        answer = await nodes.client().post("/v1/intents", nodes.sign(VmDeleted(), vm_id).signed.raw)
        assert answer.status == 202
        assert nodes[0].state.view.vm(vm_id, Level.FINAL) is None
        assert nodes[0].state.view.vm_is_deleted(vm_id, Level.FINAL)


async def test_one_of_two_concurrent_deletions_is_a_conflict(tmp_path: Path, autojump_clock: Clock) -> None:
    """Both intents pass validation on their nodes. The spine orders them, and the second is void."""
    async with running(tmp_path, voters=4, hosts=frozenset()) as nodes:
        vm_id = await nodes.create(await nodes.build())
        await eventually(lambda: nodes[3].state.view.vm(vm_id) is not None)
        answers: list[Answer] = []

        async def ask(index: int, raw: bytes) -> None:
            answers.append(await nodes.client(index).post("/v1/intents", raw))

        async with trio.open_nursery() as nursery:
            for index in (0, 3):
                nursery.start_soon(ask, index, nodes.sign(VmDeleted(), vm_id).signed.raw)
        assert sorted(answer.status for answer in answers) == [202, 409]
        lost = next(answer for answer in answers if answer.status == 409)
        assert lost.error() == (409, "conflict")
        assert lost.json()["detail"] == "no such object"


async def test_a_deletion_without_a_quorum_times_out_and_takes_effect_later(tmp_path: Path, autojump_clock: Clock) -> None:
    async with trio.open_nursery() as nursery:
        nodes = Nodes(tmp_path, voters=4, hosts=frozenset())
        await nodes.start(nursery, 0, 1, 2)
        vm_id = await nodes.create(await nodes.build())
        await nodes.stop(1)
        answer = await nodes.client().post("/v1/intents", nodes.sign(VmDeleted(), vm_id).signed.raw)
        assert answer.error() == (503, "quorum")
        assert nodes[0].state.view.vm(vm_id) is not None
        await nodes.start(nursery, 1)
        await eventually(lambda: nodes[0].state.view.vm_is_deleted(vm_id))
        nursery.cancel_scope.cancel()


async def test_an_admitted_node_accepts_intents_and_runs_vms(tmp_path: Path, autojump_clock: Clock) -> None:
    """It has no vote, but writes to its own lane."""
    async with running(tmp_path, observers=1, hosts=frozenset({1})) as nodes:
        image = await nodes.build()
        node_id = nodes.keys[1].node_id
        await nodes[0].state.append_event(NodeAdmitted(), node_id, level=Level.FINAL)
        await eventually(lambda: nodes[1].state.status().may_write)
        await nodes[1].state.append_event(advertised(nodes[1]), node_id, level=Level.CERTIFIED)
        answer = await nodes.client(1).post("/v1/intents", nodes.sign(requested(image)).signed.raw)
        assert answer.status == 202
        assert answer.json()["token"]["lane"].startswith(nodes.keys[1].public_key.hex())
        vm_id = answer.json()["object_id"]
        await nodes.phase(vm_id, "running")
        record = nodes[0].state.view.vm(vm_id)
        assert record is not None
        assert record.placement is not None
        assert record.placement.node_id == node_id
        # A dismissed node gets no more VMs.
        await nodes[0].state.append_event(NodeDismissed(), node_id, level=Level.FINAL)
        await nodes.create(image, "late")
        late = next(vm for vm in nodes[0].state.view.vms() if vm.spec.name == "late")
        assert nodes[0].vm_views.show(late)["reason"] == "no live node can run VMs"


async def test_a_follower_forwards_intents_to_a_voter(tmp_path: Path, autojump_clock: Clock) -> None:
    """When the response arrives, the follower's own view already has the VM."""
    async with running(tmp_path, observers=1) as nodes:
        image = await nodes.build()
        await eventually(lambda: nodes[1].state.view.image(image) is not None)
        intent = nodes.sign(requested(image))
        answer = await nodes.client(1).post("/v1/intents", intent.signed.raw)
        assert answer.status == 202
        vm_id = answer.json()["object_id"]
        assert vm_id == vm_id_of(intent.digest)
        assert nodes[1].state.view.vm(vm_id) is not None
        assert nodes[0].state.view.vm(vm_id) is not None


async def test_a_follower_passes_on_the_voters_rejection(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, observers=1) as nodes:
        vm_id = await nodes.create(await nodes.build())
        await eventually(lambda: nodes[1].state.view.vm(vm_id) is not None)
        answer = await nodes.client(1).post("/v1/intents", nodes.sign(VmDeleted(), vm_id, key=OTHER).signed.raw)
        assert answer.error() == (403, "denied")


async def test_forwarded_intents_are_limited_per_node(
    tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any peer may forward intents, so each has a quota. An intent over the quota costs the voter no signature check."""
    monkeypatch.setattr(submit, "FORWARDED_PER_NODE_MAX", 2)
    async with running(tmp_path, observers=2) as nodes:
        vm_id = await nodes.create(await nodes.build())
        await eventually(lambda: all(nodes[index].state.view.vm(vm_id) is not None for index in (1, 2)))
        said = [
            (await nodes.client(index).post("/v1/intents", nodes.sign(VmDescribed(text=f"{n}"), vm_id).signed.raw)).status
            for n, index in enumerate((1, 1, 1, 2))
        ]
        assert said == [202, 202, 503, 202]


async def test_vms_that_fit_nowhere_do_not_starve_others(
    tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An account may have hundreds of older unplaced VMs, and a sweep checks only a few at a time."""
    monkeypatch.setattr(sweeper, "SWEEP_UNPLACED_COUNT_MAX", 2)
    async with running(tmp_path) as nodes:
        image = await nodes.build()

        async def ask(name: str, vcpus: int, key: KeyPair) -> str:
            intent = nodes.sign(requested(image, name, vcpus=vcpus), key=key)
            assert (await nodes.client().post("/v1/intents", intent.signed.raw)).status == 202
            return vm_id_of(intent.digest)

        running_id = await ask("all", 8, USER)
        await nodes.phase(running_id, "running")
        for number in range(5):
            await ask(f"huge{number}", 128, USER)
        waiting_id = await ask("late", 8, OTHER)
        await trio.sleep(30)
        await nodes.client().post("/v1/intents", nodes.sign(VmDeleted(), running_id).signed.raw)
        await nodes.phase(waiting_id, "running")


async def test_accepting_a_transfer_fails_if_the_name_is_taken(tmp_path: Path, autojump_clock: Clock) -> None:
    """Otherwise the name would resolve to the older of the two VMs."""
    async with running(tmp_path) as nodes:
        image = await nodes.build()
        vm_id = await nodes.create(image, "db")
        await nodes.create(image, "db", key=OTHER)
        to_other = OwnershipTransferred(to=OTHER.account_id)
        offered = await nodes.client().post("/v1/intents", nodes.sign(to_other, vm_id).signed.raw)
        assert offered.status == 202
        taken = await nodes.client().post("/v1/intents", nodes.sign(to_other, vm_id, key=OTHER).signed.raw)
        assert taken.error() == (409, "conflict")
        assert "vm rename db" in taken.body.decode()


async def test_a_follower_without_a_reachable_voter_is_unavailable(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, observers=1) as nodes:
        image = await nodes.build()
        await eventually(lambda: nodes[1].state.view.image(image) is not None)
        await nodes.stop(0)
        answer = await nodes.client(1).post("/v1/intents", nodes.sign(requested(image)).signed.raw)
        assert answer.error() == (503, "unavailable")
        assert "cannot reach a voter" in answer.json()["detail"]


async def test_a_disconnect_during_the_body_raises_nothing(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        async with nodes.client().open("POST", "/v1/intents", chunks=[b"half"], cut=True) as call:
            await trio.testing.wait_all_tasks_blocked()
        assert call.answer.raised is None


async def test_an_intent_without_a_quorum_times_out_and_takes_effect_later(tmp_path: Path, autojump_clock: Clock) -> None:
    """The error counts the online voters, and the status names the missing ones."""
    async with trio.open_nursery() as nursery:
        nodes = Nodes(tmp_path, voters=4)
        await nodes.start(nursery, 0, 1)
        began = trio.current_time()
        answer = await nodes.client().post("/v1/intents", nodes.sign(AccountRegistered(label="ann")).signed.raw)
        assert answer.error() == (503, "quorum")
        assert "2 of 4 voters are online and 3 are needed" in answer.json()["detail"]
        assert trio.current_time() - began == pytest.approx(EFFECT_TIMEOUT_S, abs=1)
        status = (await nodes.client().get("/v1/status")).json()
        assert "no quorum: 2 of 4 voters are online" in status["warnings"][0]["text"]
        assert "n2, n3" in status["warnings"][0]["hint"]
        await nodes.start(nursery, 2)
        await eventually(lambda: bool(nodes[0].state.view.accounts()))
        nursery.cancel_scope.cancel()


# --- builds ----------------------------------------------------------------------------------------------------------


async def test_a_build_streams_its_steps_and_then_the_image(tmp_path: Path, autojump_clock: Clock) -> None:
    """The last JSON line is the certified image. The context is deleted afterwards."""
    async with running(tmp_path) as nodes:
        answer = await nodes.client().post("/v1/images/build", [context()[:700], context()[700:]], "name=site")
        assert answer.headers["content-type"].startswith("application/x-ndjson")
        *steps, last = answer.lines()
        assert {"read", "base", "layer", "store", "done"} <= {step["step"] for step in steps}
        assert (last["image"]["name"], last["image"]["nodes"], last["cached"]) == ("site", ["n0"], False)
        assert nodes[0].state.view.image(last["image"]["digest"]) is not None
        assert not list((tmp_path / "n0").glob("context-*"))


async def test_the_same_build_again_is_cached(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        lines = [(await nodes.client().post("/v1/images/build", context())).lines()[-1] for _ in range(2)]
        assert lines[0]["image"]["digest"] == lines[1]["image"]["digest"]
        assert [line["cached"] for line in lines] == [False, True]


@pytest.mark.parametrize(
    ("body", "query", "code"),
    [
        (b"no tar", "", "usage"),
        (b"", "", "usage"),
        (context()[:900], "", "usage"),
        (context("FROM nothing\n"), "", "usage"),
        (context(), "formfile=../../etc/passwd", "usage"),
        (context(), "formfile=missing", "usage"),
    ],
)
async def test_a_build_error_is_the_last_line(
    body: bytes, query: str, code: str, tmp_path: Path, autojump_clock: Clock
) -> None:
    """The HTTP status has already been sent. The context is deleted afterwards."""
    async with running(tmp_path) as nodes:
        answer = await nodes.client().post("/v1/images/build", body, query)
        assert (answer.status, answer.is_whole) == (200, True)
        assert answer.lines()[-1]["error"]["code"] == code
        assert answer.lines()[-1]["error"]["message"]
        assert not list((tmp_path / "n0").glob("context-*"))


async def test_an_invalid_image_name_is_rejected_before_the_upload(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        assert (await nodes.client().post("/v1/images/build", b"", "name=No%20Name")).error() == (400, "usage")


async def test_a_host_error_is_the_last_line_of_a_build(tmp_path: Path, autojump_clock: Clock) -> None:
    """A slow client may miss steps, but never the last line."""
    async with running(tmp_path) as nodes:
        client = with_broken_builds(nodes, HostError("the disk is full", hint="make room"))
        answer = await client.post("/v1/images/build", context())
        assert answer.lines()[-1] == {"error": {"code": "host", "message": "the disk is full", "hint": "make room"}}
        assert len(answer.lines()) < 1000


async def test_failing_to_store_a_context_is_a_host_error(tmp_path: Path, autojump_clock: Clock) -> None:
    """Here even its directory cannot be created."""
    async with running(tmp_path) as nodes:
        object.__setattr__(nodes[0].settings, "data_dir", tmp_path / "gone")
        client = nodes.client()
        assert (await client.post("/v1/images/build", context())).lines()[-1]["error"]["code"] == "host"


async def test_an_internal_error_aborts_the_build_response(tmp_path: Path, autojump_clock: Clock) -> None:
    """The body is left unterminated, so that a client cannot mistake it for a complete one. The log has the cause."""
    async with running(tmp_path) as nodes:
        client = with_broken_builds(nodes, RuntimeError("secret"))
        with structlog.testing.capture_logs() as logs:
            answer = await client.post("/v1/images/build", context())
        assert not answer.is_whole
        assert b"secret" not in answer.body
        assert [line["event"] for line in logs if line["log_level"] == "error"] == ["api.failed"]


async def test_a_build_without_a_quorum_reports_it(tmp_path: Path, autojump_clock: Clock) -> None:
    """The image is stored, but cannot be announced."""
    async with running(tmp_path, voters=4, started=2) as nodes:
        answer = await nodes.client().post("/v1/images/build", context())
        assert answer.lines()[-1]["error"]["code"] == "quorum"


async def test_a_wrong_clock_is_not_reported_as_offline_voters(tmp_path: Path, autojump_clock: Clock) -> None:
    """Enough voters are online, but before 0.3.0 they hold back blocks that are dated in the future."""
    async with trio.open_nursery() as nursery:
        nodes = Nodes(tmp_path, voters=4)
        nodes.ahead_s[0] = 3600.0
        await nodes.start(nursery, 0, 1, 2)
        await eventually(lambda: nodes[0].state.status().has_quorum)
        error = (await nodes.client().post("/v1/images/build", context())).lines()[-1]["error"]
        assert error["code"] == "quorum"
        assert "ahead of that of n1" in error["message"]
        assert "clock" in error["hint"]
        nursery.cancel_scope.cancel()


async def test_a_disconnect_during_the_upload_cancels_the_build(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        async with nodes.client().open("POST", "/v1/images/build", chunks=[context()[:700]], cut=True) as call:
            await call.started()
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert len(list((tmp_path / "n0").glob("context-*"))) == 1
        assert call.answer.raised is None
        assert not nodes[0].pack.images()
        assert not list((tmp_path / "n0").glob("context-*"))


# --- events ----------------------------------------------------------------------------------------------------------


def events(body: bytes) -> list[tuple[int, str, dict[str, Any]]]:
    """Parse server-sent events into (position, event, data)."""
    found = []
    for block in body.decode().split("\n\n"):
        fields = dict(line.split(": ", 1) for line in block.splitlines() if not line.startswith(":"))
        if "data" in fields:
            feed_id, position = fields["id"].split("-")
            assert feed_id == "0a0a0a0a"
            found.append((int(position), fields["event"], json.loads(fields["data"])))
    return found


async def test_past_events_are_replayed_and_filtered(tmp_path: Path, autojump_clock: Clock) -> None:
    """`follow=0` returns the events after `since` and ends. Without `since` it returns nothing."""
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        client = nodes.client()
        answer = await client.get("/v1/events", "since=0&follow=0")
        assert answer.headers["content-type"].startswith("text/event-stream")
        told = events(answer.body)
        assert answer.is_whole
        assert [position for position, _, _ in told] == list(range(1, nodes[0].state.status().position + 1))
        assert {"node.advertised", "image.built", "vm.requested", "vm.ready"} <= {verb for _, verb, _ in told}
        assert all(data["position"] == position and data["verb"] == verb for position, verb, data in told)
        for query in ("follow=0", f"since={told[-1][0]}&follow=0", f"since={told[-1][0]}&follow=false"):
            assert events((await client.get("/v1/events", query)).body) == []
        resumed = events((await client.get("/v1/events", f"since={told[4][0]}&follow=0")).body)
        assert resumed == told[5:]
        assert events((await client.get("/v1/events", "follow=0", last_event_id=str(told[4][0]))).body) == told[5:]
        trace = nodes[0].state.view.vms()[0].trace_id
        filters: tuple[tuple[str, Callable[[dict[str, Any]], bool]], ...] = (
            ("topic=image", lambda data: data["topic"] == "image"),
            (f"trace={trace}", lambda data: data["trace_id"] == trace),
            (f"object={vm_id}&topic=net", lambda data: data["object_id"] == vm_id and data["topic"] == "net"),
            ("topic=image&topic=net", lambda data: data["topic"] in ("image", "net")),
            ("record=vm&level=final", lambda data: data["record"] == "vm" and data["level"] == "final"),
            (f"account={USER.account_id}", lambda data: data["account"] == USER.account_id),
            ("node=n0&topic=node", lambda data: data["topic"] == "node"),
        )
        for query, passes in filters:
            wanted = [event for event in told if passes(event[2])]
            assert wanted
            assert events((await client.get("/v1/events", f"since=0&follow=0&{query}")).body) == wanted


@pytest.mark.parametrize("since", ["-1", "x", "1.5", "%C2%B2", "9" * 5000, "0x1"])
async def test_an_invalid_position_is_rejected(since: str, tmp_path: Path, autojump_clock: Clock) -> None:
    """This includes characters that only `str.isdigit` accepts."""
    async with running(tmp_path) as nodes:
        assert (await nodes.client().get("/v1/events", f"since={since}")).error() == (400, "usage")


async def test_following_starts_at_the_time_of_the_request(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        await nodes.boot()
        async with nodes.client().open("GET", "/v1/events") as call:
            await call.started()
            await nodes[0].state.append_event(_advertised("other"), nodes[0].key.node_id)
            first = await call.until(b"event: ")
            assert b"event: node.advertised" in first
        assert call.answer.raised is None


async def test_a_quiet_stream_is_kept_alive_and_ends_with_its_client(tmp_path: Path, autojump_clock: Clock) -> None:
    """A comment every ten seconds shows that the stream is alive. A HEAD request must end too."""
    async with running(tmp_path) as nodes:
        await trio.sleep(5)
        async with nodes.client().open("GET", "/v1/events", "topic=account") as call:
            began, position = trio.current_time(), nodes[0].state.status().position
            assert await call.piece() == b": open\nid: 0a0a0a0a-%d\n\n" % position
            assert await call.piece() == b": keep-alive\nid: 0a0a0a0a-%d\n\n" % position
            await nodes[0].state.append_event(_advertised("other"), nodes[0].key.node_id)
            await eventually(lambda: nodes[0].state.status().position > position)
            # The cursor advances past events that the filter dropped.
            assert await call.piece() == b": keep-alive\nid: 0a0a0a0a-%d\n\n" % nodes[0].state.status().position
            assert trio.current_time() - began == pytest.approx(2 * KEEP_ALIVE_S, abs=1)
        async with nodes.client().open("HEAD", "/v1/events") as call:
            await call.started()
        assert call.is_done.is_set()


async def test_a_client_that_missed_changes_gets_a_gap_event(tmp_path: Path, autojump_clock: Clock) -> None:
    """The feed is bounded. The gap counts the dropped changes, and the stream continues after it."""
    async with running(tmp_path) as nodes:
        await nodes.boot()
        state, newest = nodes[0].state, nodes[0].state.status().position
        small = Feed(state.replica.expand, count_max=3)
        small.publish(state._feed._rows)
        state._feed = small
        told = events((await nodes.client().get("/v1/events", "since=0&follow=0")).body)
        missed = told[0][0]
        # Changes that reached a level at the same time are kept or dropped together.
        assert missed in range(newest - 3, newest)
        gap = {"missed": missed, "first_position": 1, "position": missed, "cursor": f"0a0a0a0a-{missed}"}
        assert told[0] == (missed, "gap", gap)
        assert [position for position, _, _ in told[1:]] == list(range(missed + 1, newest + 1))
        filtered = events((await nodes.client().get("/v1/events", "since=0&follow=0&topic=account")).body)
        assert [verb for _, verb, _ in filtered] == ["gap"]


@pytest.mark.parametrize(
    ("query", "expected", "near"),
    [
        ("topic=vmm", (400, "usage"), "did you mean vm?"),
        ("record=images", (400, "usage"), "did you mean image?"),
        ("level=finale", (400, "usage"), "did you mean final?"),
        ("topics=vm", (400, "usage"), "did you mean topic?"),
        ("object=a&object=b", (400, "usage"), ""),
        ("topic=vm&" * 33, (400, "usage"), ""),
        ("trace=" + "a" * 257, (400, "usage"), ""),
        ("node=n7", (404, "not_found"), "formation status"),
        ("account=nobody", (404, "not_found"), "full account id"),
        ("since=2026-01-31T12:00:00", (400, "usage"), "12:00:00Z"),
        ("since=5f0c11d2-1", (409, "conflict"), "--since 10m"),
        ("since=0a0a0a0a-99999", (409, "conflict"), "--since 10m"),
        ("since=99999", (409, "conflict"), "--since 10m"),
    ],
)
async def test_an_invalid_filter_is_rejected_with_a_hint(
    query: str, expected: tuple[int, str], near: str, tmp_path: Path, autojump_clock: Clock
) -> None:
    """Ignoring a filter, or accepting another node's cursor, would return the wrong events."""
    async with running(tmp_path) as nodes:
        answer = await nodes.client().get("/v1/events", query.rstrip("&"))
        assert answer.error() == expected
        assert near in answer.json()["hint"]


async def test_since_accepts_a_duration_or_a_time(tmp_path: Path, autojump_clock: Clock) -> None:
    """A duration counts back from the node's clock."""
    async with running(tmp_path) as nodes:
        await nodes.boot()
        before = nodes[0].state.status().position
        await trio.sleep(100)
        at_ms = now_ms()
        await nodes[0].state.append_event(_advertised("other"), nodes[0].key.node_id, level=Level.CERTIFIED)
        text = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat().replace("+00:00", "Z")
        for since in ("50s", text):
            told = events((await nodes.client().get("/v1/events", f"since={since}&follow=0&topic=node")).body)
            assert {data["fields"]["name"] for _, _, data in told} == {"other"}
            assert all(position > before for position, _, _ in told)


async def test_event_streams_are_limited(tmp_path: Path, autojump_clock: Clock) -> None:
    """A slot is freed as soon as its client disconnects."""
    async with running(tmp_path) as nodes:
        client = nodes.client()
        async with AsyncExitStack() as stack:
            for _ in range(FOLLOWER_COUNT_MAX):
                call = await stack.enter_async_context(client.open("GET", "/v1/events"))
                await call.piece()
            assert (await client.get("/v1/events")).error() == (503, "unavailable")
            assert (await client.get("/v1/events", "follow=0&since=0")).status == 200
        async with client.open("GET", "/v1/events") as call:
            assert await call.piece()


def _advertised(name: str) -> NodeAdvertised:
    from formation.core.spec import Resources

    capacity = Resources(vcpus=1, memory_mib=1, disk_gib=1)
    return NodeAdvertised(name=name, addresses=(), public_address="a", capacity=capacity, hypervisor="", version="1")


# --- logs and consoles here ------------------------------------------------------------------------------------------


async def test_the_log_of_a_local_vm_needs_no_permit(tmp_path: Path, autojump_clock: Clock) -> None:
    """Only the operator can use the socket."""
    async with running(tmp_path) as nodes:
        _, guest = await nodes.boot()
        await guest.console.feed(b"one\ntwo\nthree\n")
        answer = await nodes.client().get("/v1/vms/web/logs", "tail=2")
        assert (answer.status, answer.body, answer.is_whole) == (200, b"two\nthree\n", True)
        assert (await nodes.client().get("/v1/vms/web/logs", "tail=0")).body == b""
        assert (await nodes.client().get("/v1/vms/web/logs")).body == b"one\ntwo\nthree\n"


@pytest.mark.parametrize("tail", ["-1", "x", "%C2%B2", str(LOG_TAIL_LINES_MAX + 1), "9" * 5000])
async def test_an_invalid_tail_is_rejected(tail: str, tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        assert (await nodes.client().get("/v1/vms/web/logs", f"tail={tail}")).error() == (400, "usage")


async def test_a_log_is_followed_until_the_vm_ends(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, guest = await nodes.boot()
        await guest.console.feed(b"before\n")
        async with nodes.client().open("GET", f"/v1/vms/{vm_id}/logs", "follow=1") as call:
            await call.until(b"before\n")
            await trio.testing.wait_all_tasks_blocked()
            await guest.console.feed(b"after\n")
            await call.until(b"after\n")
            guest.crash("the guest powered itself off")
            assert await call.piece() == b""
        assert call.answer.is_whole


async def test_a_local_console_carries_output_and_input(tmp_path: Path, autojump_clock: Clock) -> None:
    """A client that disconnects is unsubscribed."""
    async with running(tmp_path) as nodes:
        _, guest = await nodes.boot()
        async with nodes.client().open("GET", "/v1/vms/web/console") as call:
            await trio.testing.wait_all_tasks_blocked()
            await guest.console.feed(b"login: ")
            await call.until(b"login: ")
            answer = await nodes.client().post("/v1/vms/web/console/input", b"root\n")
            assert (answer.status, answer.body) == (204, b"")
            assert guest.typed == b"root\n"
            too_much = b"x" * (REQUEST_SIZE_MAX_BYTES + 1)
            assert (await nodes.client().post("/v1/vms/web/console/input", too_much)).error() == (400, "usage")
        async with nodes.client().open("GET", "/v1/vms/web/logs", "follow=1"):
            await trio.testing.wait_all_tasks_blocked()
        assert guest.console._followers == []


async def test_the_console_of_a_stopped_vm_is_a_conflict(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        vm_id, _ = await nodes.boot()
        stop = nodes.sign(VmDesired(desired=Desired.STOPPED, generation=1), vm_id)
        await nodes.client().post("/v1/intents", stop.signed.raw)
        await nodes.phase(vm_id, "stopped")
        assert (await nodes.client().get("/v1/vms/web/console")).error() == (409, "conflict")
        assert (await nodes.client().post("/v1/vms/web/console/input", b"x")).error() == (409, "conflict")


async def test_an_unplaced_vm_has_neither_log_nor_console(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, hosts=frozenset()) as nodes:
        await nodes.create(await nodes.build())
        for path in ("/v1/vms/web/logs", "/v1/vms/web/console"):
            assert (await nodes.client().get(path)).error() == (409, "conflict")
        assert (await nodes.client().post("/v1/vms/web/console/input", b"x")).error() == (409, "conflict")


async def test_the_log_level_can_be_changed(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with running(tmp_path) as nodes:
        before = await nodes.client().get("/v1/log/level")
        try:
            assert (await nodes.client().post("/v1/log/level", b'{"level": "error"}')).json() == {"level": "error"}
            assert (await nodes.client().get("/v1/log/level")).json() == {"level": "error"}
        finally:
            await nodes.client().post("/v1/log/level", before.body)
