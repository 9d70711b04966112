"""A named volume takes its file from the retained disks of a VM that the state lacks."""

import json

import pytest
import trio

from formation.core.codec import decode
from formation.core.event import VmDeleted
from formation.core.event.volumes import RestoredVolume, VolumeDeleted, VolumesRestored
from formation.node.features.volumes import disks
from formation.vmm.disks.retained import UNKNOWN_VM, DiskSet, Origin, disk_id_of
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_volumes import request, volume
from tests.unit.node.nodes import OTHER, USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

DISK_ID = disk_id_of("forgotten")
FILES = {"disk.raw", "volume-data.raw", "volume-other.raw"}


async def recover(nodes, **changes):
    """Return a function that lists the files that are still retained."""
    origin = Origin(**{"vm_id": "vm-" + "a" * 16, "owner": USER.account_id, "reason": UNKNOWN_VM} | changes)
    folder = await nodes[0].vmm.disks.retention.open_set(DISK_ID, origin)
    for name in FILES:
        (folder / name).write_text(json.dumps([1, 0, []]))
    restored = RestoredVolume(name="data", size_gib=1, node_id=nodes.keys[0].node_id, disk_id=DISK_ID)
    await nodes.submit(VolumesRestored(volumes=(restored,)), USER.account_id)
    return lambda: {path.name for path in folder.iterdir()}


@pytest.mark.parametrize(("owner", "deleted"), [(USER, {"volume-data.raw"}), (OTHER, set())], ids=["own", "foreign"])
async def test_removing_the_volume_deletes_only_its_own_file(tmp_path, owner, deleted):
    async with cluster(tmp_path, voters=1) as nodes:
        files = await recover(nodes, owner=owner.account_id)
        assert bool(nodes[0].vmm.disks.volume_in(DISK_ID)) == bool(deleted)
        await nodes.submit(VolumeDeleted(volume_id=volume(nodes).volume_id), USER.account_id)
        await eventually(lambda: not nodes[0].state.view.volumes())
        assert files() == FILES - deleted


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"owner": OTHER.account_id}, "not on this node"),
        ({"owner": ""}, "not on this node"),
        ({"only_on": ("n",)}, "restricted"),
    ],
)
async def test_a_vm_that_may_not_have_the_file_does_not_boot(tmp_path, changes, reason):
    async with cluster(tmp_path, voters=1) as nodes:
        files, vm_id = await recover(nodes, **changes), await request(nodes, "db")
        await trio.sleep(10)
        assert reason in nodes.record(vm_id).status.reason
        await nodes.submit(VmDeleted(), vm_id)
        await trio.sleep(10)
        assert files() == FILES


async def test_the_listing_of_older_nodes_is_still_sent_and_read(tmp_path, monkeypatch):
    async with cluster(tmp_path, voters=2) as nodes:
        await recover(nodes)
        p2p, send = nodes[1].p2p, nodes[1].p2p.request
        old = await send(nodes.keys[0].node_id, disks.LIST_PROTOCOL, b"", response_size_max_bytes=disks.LIST_SIZE_MAX_BYTES)
        assert [each.id for each in decode(old, tuple[DiskSet, ...])] == [DISK_ID]

        async def send_to_old(node_id, protocol, *arguments, **options):
            return old if protocol == disks.LIST_PROTOCOL else await send(node_id, protocol, *arguments, **options)

        monkeypatch.setattr(p2p, "request", send_to_old)
        assert [row["id"] for row in (await nodes.client(1).get("/v1/disks")).json()["disks"]] == [DISK_ID]
