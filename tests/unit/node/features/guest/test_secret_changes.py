"""Large secrets, changes of secrets and their replication, on complete nodes."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from formation.client.keystore import Signer
from formation.client.vms.private import encode_private
from formation.core.codec import encode, sha256
from formation.core.crypto.sealed_box import seal
from formation.core.event import VolumeAdded
from formation.core.ids import digest_of
from formation.core.model.secret import CHANGE_VERB, PermittedChange, Secret, SecretsChange, parse_secrets, split_stored
from formation.core.model.workload.private import FILES_SIZE_MAX_BYTES, PrivateConfig, PrivateFile
from formation.core.spec import VolumeSpec
from tests.unit.node.checks.test_restriction import ALL, ENTRY, FIRST, SECOND, create, ids, submit, upgraded
from tests.unit.node.nodes import OTHER, USER, Nodes, eventually, requested

CONFIG = PrivateConfig(
    env={"db.password": "hunter2"}, files=(PrivateFile(path="/big", content=random.Random(1).randbytes(FILES_SIZE_MAX_BYTES)),)
)
DATA = encode_private(CONFIG, Signer(USER.account_id, USER), label="shop/web")
DIGEST = digest_of(DATA)


def copies(nodes: Nodes, digest: str) -> dict[int, Path]:
    return {index: path for index in ALL for path in (nodes.folder / f"n{index}").rglob(digest[7:])}


async def request(
    nodes: Nodes, change: SecretsChange, *, to: int = FIRST, signed: SecretsChange | None = None, **more: Any
) -> Any:
    body = encode({"sha256": sha256(encode(signed or change))})
    permit = nodes.sign(object_id=change.vm_id, verb=CHANGE_VERB, body=body, **more).signed.raw
    (node_id,) = ids(nodes, to)
    sealed = seal(encode(PermittedChange(change=change, permit=permit)), node_id)
    return await nodes.client(ENTRY).post(f"/v1/secrets/{node_id}/changes", sealed)


@pytest.mark.slow
async def test_only_the_owner_can_have_secrets_merged(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """The largest secrets also pass the API and all three protocols."""
    async with upgraded(tmp_path, hosts=frozenset({SECOND})) as nodes:
        (first,) = ids(nodes, FIRST)
        assert (await nodes.client(ENTRY).post(f"/v1/secrets/{first}", seal(DATA, first))).status == 204
        vm_id = await create(nodes, FIRST, SECOND, secrets=DIGEST)
        await nodes.phase(vm_id, "running")
        change = SecretsChange(vm_id=vm_id, base=DIGEST, key=b"k" * 32, put=(Secret("TOKEN", b"new"),), unset=())
        replace = msgspec.structs.replace
        assert (await request(nodes, change, key=OTHER)).error() == (403, "denied")
        assert (await request(nodes, change, signed=replace(change, put=()))).error() == (403, "denied")
        assert (await request(nodes, replace(change, unset=("NONE",)))).error() == (404, "not_found")
        assert (await request(nodes, change, to=3)).error() == (503, "unavailable")
        assert (await request(nodes, replace(change, put=()))).json()["digest"] == DIGEST

        result = (await request(nodes, change)).json()
        assert result["proof"] == change.proof(result["digest"]).hex()
        ((index, path),) = copies(nodes, result["digest"]).items()
        merged = parse_secrets(split_stored(path.read_bytes())[1])
        assert (index, merged.private, merged.named) == (FIRST, CONFIG, change.put)
        assert merged.salt not in (change.key, parse_secrets(DATA).salt)


@pytest.mark.slow
async def test_a_migrated_vm_does_not_depend_on_its_first_node(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """A running guest takes its secrets along only in its memory."""
    async with upgraded(tmp_path, hosts=frozenset({FIRST, SECOND})) as nodes:
        vm_id = await create(nodes, secrets=DIGEST, failover_s=0)
        await eventually(lambda: nodes[ENTRY].state.view.vm(vm_id).placement is not None)
        source, target = sorted(
            (FIRST, SECOND), key=lambda i: nodes[ENTRY].state.view.vm(vm_id).placement.node_id != ids(nodes, i)[0]
        )
        assert (await nodes.client(source).post("/v1/secrets", DATA)).status == 201
        await nodes.phase(vm_id, "running", source)
        await nodes[source].vmm.move_vm(vm_id)
        await nodes.stop(source)
        assert target in copies(nodes, DIGEST)


@pytest.mark.slow
async def test_new_volume_paths_need_events_that_old_nodes_never_see(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    volume = VolumeSpec(name="socket", size_gib=1, path="/run/mysqld")
    async with upgraded(tmp_path) as nodes:
        assert (await submit(nodes, requested(await nodes.build(), volumes=(volume,)))).status == 400
        vm_id = await create(nodes, volumes=(volume,))
        added = VolumeAdded(volume=VolumeSpec(name="films", size_gib=1, path="/TV Shows"))
        assert (await submit(nodes, added, vm_id)).status == 400
