"""Taking, exporting and importing points on whole nodes."""

from base64 import b64decode

import pytest
import trio

from formation import __version__
from formation.backup.archive import Kind
from formation.client.backups.files import VerifiedFile
from formation.client.copies import set_of
from formation.core.codec import decode
from formation.core.event.copies import BackupImported, Receipt, import_set_id
from formation.core.model.sharing import SharingPolicy
from formation.state.service import Level
from tests.unit.backup.archives import archive_of
from tests.unit.node.nodes import OTHER, USER, advertised, eventually, running

pytestmark = pytest.mark.slow


async def upgrade(nodes):
    for node in nodes.running.values():
        await node.state.append_event(advertised(node, version=__version__), node.key.node_id, level=Level.FINAL)
    await trio.sleep(5)


async def take_point(nodes, vm_id, index, key=USER):
    permit = nodes.permit(vm_id, verb="backup.create", key=key)
    return await nodes.client(index).post(f"/v1/backups/{vm_id}/points", formation_permit=permit)


async def export(nodes, set_id, index):
    permit = nodes.permit(set_id, verb="backup.read")
    answer = await nodes.client(index).get(f"/v1/backups/{set_id}/points/1/export", formation_permit=permit)
    assert b"formation-backup 1\n" in answer.body, answer.body
    return answer.body[answer.body.index(b"formation-backup 1\n") :]


async def upload(nodes, data, root, key=USER):
    set_id = import_set_id(key.account_id, root)
    permit = nodes.permit(set_id, verb="backup.import", key=key)
    return (await nodes.client().post(f"/v1/backups/{set_id}/import", data, formation_permit=permit)).lines()[-1]


def leftovers(folder):
    return [*folder.glob("n0/vms/copies/vm-*"), *folder.glob("n0/context-*")]


async def test_only_the_owner_takes_and_reads_points_through_any_node(tmp_path, autojump_clock):
    async with running(tmp_path, voters=3) as nodes:
        await upgrade(nodes)
        vm_id, _ = await nodes.boot()
        await eventually(lambda: all(nodes[index].state.view.claim(vm_id) for index in range(3)))
        assert (await take_point(nodes, vm_id, 2, OTHER)).error() == (403, "denied")
        assert (await take_point(nodes, vm_id, 2)).lines()[-1] == {"result": {"set_id": vm_id, "number": 1}}
        (shown,) = (await nodes.client(2).get("/v1/backups")).json()
        assert set_of(shown) == nodes[2].state.view.backup_set(vm_id)
        assert (shown["state"], "newest" in shown["points"][0]["kept_by"]) == ("active", True)

        for index in range(3):
            file = VerifiedFile([await export(nodes, vm_id, index)], USER, what="it")
            kinds = {record.kind for _, records in file.read("", lambda *_: None) for record in records}
            assert (file.attachment.spec.name, kinds) == ("web", set(Kind))
        for part in ("root", "export"):
            path = f"/v1/backups/{vm_id}/points/1/{part}"
            for permit in ("", nodes.permit(vm_id), nodes.permit(vm_id, verb="backup.read", key=OTHER)):
                assert (await nodes.client(1).get(path, formation_permit=permit)).error() == (403, "denied")
        permit = nodes.permit(vm_id, verb="backup.read")
        missing = await nodes.client(1).get(f"/v1/backups/{vm_id}/points/9/root", formation_permit=permit)
        assert missing.error() == (404, "not_found")


async def test_an_import_is_stored_only_if_it_is_whole_and_allowed(tmp_path, autojump_clock):
    data = archive_of(tmp_path, image_data=b"")
    header = VerifiedFile([data], USER, what="it").header
    async with running(tmp_path) as nodes:
        await upgrade(nodes)
        for invalid, cause in (
            (data[:-50], "truncated"),
            (data[:-100] + b"x" * 20 + data[-80:], "damaged"),
            (b"something else entirely", "not a Formation backup"),
            (archive_of(tmp_path, image_data=b"not an image"), "image"),
            (archive_of(tmp_path, size_bytes=1 << 50), "no space"),
        ):
            assert cause in (await upload(nodes, invalid, header.root))["error"]["message"]
            assert leftovers(tmp_path) == []
        assert "not the id" in (await upload(nodes, data, bytes(32)))["error"]["message"]
        await nodes[0].vmm.update_policy(lambda _: SharingPolicy(accounts={OTHER.account_id: None}))
        assert (await upload(nodes, data, header.root, OTHER))["error"]["code"] == "denied"

        set_id = import_set_id(USER.account_id, header.root)
        fields = {name: getattr(header, name) for name in ("name", "sealed_keys", "root", "taken_ms", "size_bytes", "image")}
        receipt = decode(b64decode((await upload(nodes, data, header.root))["receipt"]), Receipt)
        await nodes[0].submitter.submit(nodes.sign(BackupImported(**fields, receipt=receipt), set_id).signed.raw)
        # A failed import of the same point must not remove it.
        assert "error" in await upload(nodes, data[:-50], header.root)
        await trio.sleep(120)
        shown = (await nodes.client().get(f"/v1/backups/{set_id}")).json()
        assert (shown["state"], shown["expiry_ms"], shown["points"][0]["holder_names"]) == ("imported", 0, ["n0"])
        path, permit = f"/v1/backups/{set_id}/points/1/export", nodes.permit(set_id, verb="backup.read")
        assert "--no-image" in (await nodes.client().get(path, formation_permit=permit)).lines()[-1]["error"]["hint"]
        assert (await nodes.client().get(path, "no_image=1", formation_permit=permit)).body.endswith(data)
