"""Restricted VMs on complete nodes: their secrets, guests and disks reach only the nodes that the owner names."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from formation import __version__
from formation.core.codec import encode
from formation.core.crypto.sealed_box import seal
from formation.core.errors import ConflictError, DeniedError, NotFoundError
from formation.core.event import Event, VmRestricted, VmSubmitted
from formation.core.ids import NodeId, digest_of
from formation.core.model.restriction import resolve_nodes
from formation.core.model.secret import Secret, Secrets, encode_secrets
from formation.core.spec import Cordon, Desired
from formation.node.features.guest.attach import AttachRequest
from formation.vmm import secrets
from tests.unit.node.nodes import OTHER, USER, Nodes, advertised, eventually, requested, running

pytestmark = pytest.mark.slow

Clock = trio.abc.Clock
ENTRY, FIRST, SECOND = 0, 1, 2
ALL = frozenset(range(4))
DATA = encode_secrets(Secrets(account=USER.account_id, salt=b"s" * 32, secrets=(Secret("PASSWORD", b"hunter2"),)))
DIGEST = digest_of(DATA)


@asynccontextmanager
async def upgraded(folder: Path, version: str = __version__, **options: Any) -> AsyncIterator[Nodes]:
    """Run four voters that advertise this version."""
    async with running(folder, voters=4, **options) as nodes:
        for index in ALL:
            await advertise(nodes, index, version)
        yield nodes


async def advertise(nodes: Nodes, index: int, version: str) -> None:
    event = msgspec.structs.replace(advertised(nodes[index]), version=version)
    await nodes[index].state.append_event(event, nodes.keys[index].node_id)
    await trio.sleep(1)


def ids(nodes: Nodes, *indices: int) -> tuple[NodeId, ...]:
    return tuple(nodes.keys[index].node_id for index in indices)


async def submit(nodes: Nodes, event: Event, vm_id: str = "", **more: Any) -> Any:
    return await nodes.client(ENTRY).post("/v1/intents", nodes.sign(event, vm_id, **more).signed.raw)


async def create(nodes: Nodes, *named: int, key: Any = USER, **changes: Any) -> str:
    fields = msgspec.structs.asdict(requested(await nodes.build(ENTRY), **changes))
    response = await submit(nodes, VmSubmitted(**fields, only_on=ids(nodes, *named)), key=key)
    assert response.status == 202, response.body
    return str(response.json()["object_id"])


def with_secrets(nodes: Nodes) -> set[int]:
    return {index for index in ALL if any((nodes.folder / f"n{index}").rglob(DIGEST[7:]))}


async def test_secrets_reach_only_the_named_nodes(tmp_path: Path, autojump_clock: Clock) -> None:
    """The client's node cannot read them, and another account cannot redirect them by naming their digest."""
    async with upgraded(tmp_path, hosts=ALL) as nodes:
        entry, (first, other) = nodes.client(ENTRY), ids(nodes, FIRST, 3)
        assert (await entry.post(f"/v1/secrets/{other}", seal(DATA, first))).error() == (400, "usage")
        assert (await entry.post(f"/v1/secrets/{first}", seal(DATA, first))).status == 204
        vm_id = await create(nodes, FIRST, SECOND, secrets=DIGEST)
        await create(nodes, 3, key=OTHER, secrets=DIGEST)
        await nodes.phase(vm_id, "running")
        await eventually(lambda: with_secrets(nodes) == {FIRST, SECOND})
        await trio.sleep(10)
        assert with_secrets(nodes) == {FIRST, SECOND}
        with pytest.raises(DeniedError):
            await nodes[3].p2p.request(first, secrets.PROTOCOL, encode([vm_id, DIGEST]), response_size_max_bytes=1024)


async def test_an_excluded_node_hands_its_secrets_over_before_it_deletes_them(tmp_path: Path, autojump_clock: Clock) -> None:
    async with upgraded(tmp_path, hosts=ALL) as nodes:
        await nodes.client(ENTRY).post("/v1/secrets", DATA)
        vm_id = await create(nodes, secrets=DIGEST, desired=Desired.STOPPED)
        await nodes.stop(SECOND)
        assert (await submit(nodes, VmRestricted(only_on=ids(nodes, FIRST, SECOND)), vm_id)).status == 202
        await trio.sleep(10)
        assert with_secrets(nodes) == {ENTRY, FIRST}
        await submit(nodes, VmRestricted(only_on=ids(nodes, FIRST)), vm_id)
        await eventually(lambda: with_secrets(nodes) == {FIRST})


async def test_a_node_that_is_named_again_gets_the_secrets_again(tmp_path: Path, autojump_clock: Clock) -> None:
    """It deleted its copy in between, so the other node must not delete the last one."""
    async with upgraded(tmp_path, hosts=ALL) as nodes:
        await nodes.client(ENTRY).post("/v1/secrets", DATA)
        vm_id = await create(nodes, secrets=DIGEST, desired=Desired.STOPPED)
        for named in ({ENTRY, FIRST}, {ENTRY}, {FIRST}):
            assert (await submit(nodes, VmRestricted(only_on=ids(nodes, *named)), vm_id)).status == 202
            await eventually(lambda named=named: with_secrets(nodes) == named)


async def test_guest_data_passes_only_through_named_nodes(tmp_path: Path, autojump_clock: Clock) -> None:
    """The holder refuses even a node that has the owner's permit and skips its own check."""
    async with upgraded(tmp_path, hosts=frozenset({FIRST})) as nodes:
        vm_id, (holder,) = await create(nodes, FIRST, SECOND), ids(nodes, FIRST)
        await nodes.phase(vm_id, "running")
        permit = nodes.permit(vm_id)
        request = AttachRequest("logs", 1, False, base64.urlsafe_b64decode(permit))
        with pytest.raises(DeniedError, match="may not pass through n0"):
            await nodes[ENTRY].attach._request(holder, request, timeout_s=60)
        path = f"/v1/vms/{vm_id}/logs"
        assert (await nodes.client(ENTRY).get(path, formation_permit=permit)).error() == (403, "denied")
        assert (await nodes.client(SECOND).get(path, formation_permit=permit)).status == 200


async def test_a_vm_moves_only_to_named_nodes_and_says_why_it_stays(tmp_path: Path, autojump_clock: Clock) -> None:
    async with upgraded(tmp_path, hosts=ALL) as nodes:
        vm_id, vmm = await create(nodes, FIRST), nodes[FIRST].vmm
        await nodes.phase(vm_id, "running", FIRST)
        with pytest.raises(ConflictError, match="restricted to n1"):
            await vmm.move_vm(vm_id, nodes.keys[SECOND].node_id)
        refused = await submit(nodes, VmRestricted(only_on=ids(nodes, SECOND)), vm_id)
        assert refused.error() == (409, "conflict")
        assert "--only-on n1 --only-on n2, then formation vm migrate web --to n2" in refused.body.decode()
        await vmm.set_cordon(Cordon.DRAINING)
        await trio.sleep(10)
        assert (vmm.why.stay_reason(vm_id), vm_id in nodes.worlds[FIRST].processes) == ("the VM is restricted to n1", True)
        await submit(nodes, VmRestricted(only_on=ids(nodes, FIRST, SECOND)), vm_id)
        await eventually(lambda: nodes[ENTRY].vm_views.show(nodes[ENTRY].local.find_vm(vm_id))["node"] == "n2")
        assert (await submit(nodes, VmRestricted(only_on=ids(nodes, SECOND)), vm_id)).status == 202


async def test_a_vm_waits_for_its_named_nodes_and_says_so(tmp_path: Path, autojump_clock: Clock) -> None:
    async with upgraded(tmp_path, observers=1, hosts=ALL) as nodes:
        await nodes.stop(FIRST)
        vm_id = await create(nodes, FIRST, 4)
        await trio.sleep(20)
        why = (await nodes.client(ENTRY).get(f"/v1/vms/{vm_id}/why")).json()
        assert (why["phase"], why["next_node"]) == ("pending", "")
        assert f"n1 is unreachable; {nodes.keys[4].node_id} is not a member of the cluster" in why["reason"]
        assert {one["why"] for one in why["nodes"]} == {"is not one of the nodes that the VM is restricted to"}


async def test_restrictions_wait_until_all_members_are_upgraded(tmp_path: Path, autojump_clock: Clock) -> None:
    async with upgraded(tmp_path, version="0.2.0") as nodes:
        vm_id, (first,) = await nodes.create(await nodes.build()), ids(nodes, FIRST)
        await advertise(nodes, FIRST, "0.1.0")
        for response in (
            await submit(nodes, VmRestricted(only_on=ids(nodes, ENTRY)), vm_id),
            await nodes.client(ENTRY).post(f"/v1/secrets/{first}", seal(DATA, first)),
        ):
            assert "needs version 0.2.0 on all nodes; older: n1" in response.body.decode()


def test_a_name_that_two_nodes_declare_is_ambiguous() -> None:
    first, second = USER.node_id, OTHER.node_id
    known = ((first, "vault"), (second, "vault"))
    with pytest.raises(ConflictError, match="ambiguous"):
        resolve_nodes(["vault"], known)
    with pytest.raises(NotFoundError):
        resolve_nodes(["12D3KooW"], known[:1])
    assert resolve_nodes([first, first[:20]], known) == resolve_nodes(["vault"], known[:1]) == (first,)
