"""A target is not sent a volume's data again when the volume gets another VM or node."""

import json
import shutil

import pytest
import trio

from formation.backup.cipher import Cipher
from formation.backup.index import decrypt_root
from formation.backup.keyring import open_keyring
from formation.backup.target.pack import decode_pack, parse_pack_name
from formation.backup.target.record import Envelope
from formation.backup.target.repository import OTHER_WRITER_NOTE, list_backups, read_record
from formation.backup.target.storage import Directory
from formation.core.event import VmFailoverSet
from formation.core.spec import FailoverPolicy, WhenCutOff
from formation.node.features.backups.capture import export, volume_keys
from formation.releases import Capability
from formation.vmm.copies import keys
from tests.sim.command_line import CommandLine
from tests.sim.nodes.plan import APP
from tests.sim.test_service_backups import APP_VM, play
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")


def newest_record(target):
    storage = Directory(str(target))
    name = max(list_backups(storage), key=lambda each: each.taken_ms)
    envelope = Envelope.parse(read_record(storage, name))
    return name, envelope.open(open_keyring(envelope.sealed_keys, USER))


def newest_keys(target):
    return {key for volume in newest_record(target)[1].volumes for key in open_keyring(volume.sealed_keys, USER).keys}


def newest_volumes(target):
    """Return where each volume of the newest backup is stored: its writer, and the page whose id covers all of its blocks."""
    (name, backup), pages, found = newest_record(target), {}, {}
    for path in target.glob(f"packs/*.{name.writer}/*/*"):
        entries = decode_pack(parse_pack_name(path.name), path.read_bytes(), path.stat().st_size)
        pages |= {entry.object_id: entry.page for entry in entries}
    for volume in backup.volumes:
        root = decrypt_root(Cipher(open_keyring(volume.sealed_keys, USER)), pages[volume.root])
        found[volume.name] = (name.writer, root.disk(volume.name).top.object_id)
    return found


async def separate(shop):
    await shop.do(lambda cloud: cloud.apps.regroup(APP, separate=True, yes=True))


async def join(shop):
    await shop.do(lambda cloud: cloud.apps.regroup(APP, yes=True))


async def move(shop):
    before = shop.world.processes("db")[0].index
    await shop.user.move("db")
    await eventually(lambda: [each.index for each in shop.world.processes("db")] not in ([], [before]))


async def leave_first_node(shop):
    if shop.world.processes("db")[0].index == 0:
        await move(shop)


async def lose_node(shop):
    await trio.sleep(130)
    shop.world.checks.fault_count += 1
    await shop.world.cut_power(shop.world.processes("db")[0].index)


async def fail_over(shop):
    await shop.submit(VmFailoverSet(policy=FailoverPolicy(failover_s=30, when_cut_off=WhenCutOff.STOP)), APP_VM)
    await lose_node(shop)
    await eventually(lambda: shop.world.processes("db") and shop.world.processes("web"), 300)


async def fail_over_and_separate(shop):
    await fail_over(shop)
    await trio.sleep(60)
    await separate(shop)


async def recover(shop):
    await lose_node(shop)
    await trio.sleep(60)
    with pytest.MonkeyPatch.context() as patch:
        status, _, messages = await CommandLine(shop.user._terminal, patch).run("recover --yes", at=0)
    assert status == 0, messages


async def restore_elsewhere(shop):
    await lose_node(shop)
    await trio.sleep(60)
    await shop.restore_app(source="usb")


async def drill(shop):
    (row,) = await shop.do(lambda cloud: cloud.apps.drill("usb"))
    assert row["outcome"] == "passed", row


async def down(shop):
    await shop.do(lambda cloud: cloud.apps.down(APP))
    await trio.sleep(keys.KEEP_UNUSED_S)


async def up(shop):
    await shop.up()


async def restore(shop):
    await shop.restore_app()


@pytest.mark.parametrize(
    ("node_count", "steps"),
    [
        pytest.param(1, (separate, drill, join, down, up), id="one machine"),
        pytest.param(2, (move, move), id="move", marks=deep),
        pytest.param(2, (leave_first_node, fail_over), id="failover", marks=deep),
        pytest.param(2, (move, down, up, restore), id="replacements after a move", marks=deep),
        pytest.param(2, (separate, join, move), id="move after a regrouping", marks=deep),
        pytest.param(2, (leave_first_node, fail_over_and_separate), id="another VM on another node", marks=deep),
        pytest.param(2, (leave_first_node, recover), id="recovery", marks=deep),
        pytest.param(2, (leave_first_node, restore_elsewhere), id="restore on another node", marks=deep),
    ],
)
def test_unchanged_volumes_are_not_sent_again(tmp_path, node_count, steps):
    async def story(shop):
        await shop.up()
        shop.write()
        await shop.back_up_app(tmp_path)
        first = newest_volumes(tmp_path)
        for step in steps:
            await step(shop)
            await trio.sleep(2 * keys.KEEP_AFTER_START_S)
            await shop.back_up_app()
            assert newest_volumes(tmp_path) == first != {}, step.__name__
        shop.write()
        await shop.restore_app(source="usb")
        assert shop.rows == ({1}, {2})

    play(story, node_count=node_count)


@deep
@pytest.mark.parametrize("is_restricted", [True, False])
def test_a_vm_that_may_run_on_more_nodes_inherits_no_key(tmp_path, is_restricted):
    async def story(shop):
        async def up(**extension):
            compose = json.loads((path := shop.world.folder / APP / "compose.yaml").read_text())
            for service in compose["services"].values():
                service["x-formation"] = extension
            path.write_text(json.dumps(compose))
            await shop.do(lambda cloud: cloud.apps.up(path.parent, environ={}, yes=True))

        await shop.up()
        if is_restricted:
            await up(only_on=[shop.world[0].settings.name])
        shop.write()
        await shop.back_up_app(tmp_path)
        first = newest_keys(tmp_path)
        await shop.do(lambda cloud: cloud.apps.down(APP, volumes=True))
        await trio.sleep(keys.KEEP_UNUSED_S)
        await up()
        await shop.back_up_app()
        assert newest_keys(tmp_path).isdisjoint(first) == is_restricted

    play(story)


@deep
def test_a_node_deletes_the_keys_of_a_volume_that_has_left(tmp_path, monkeypatch):
    async def story(shop):
        def key_counts():
            return [len(list(shop.world[index].settings.data_dir.glob("volume-keys/*"))) for index in range(2)]

        await shop.up()
        await leave_first_node(shop)
        await shop.back_up_app(tmp_path)
        await move(shop)
        await eventually(lambda: key_counts() == [2, 0], 120)

    monkeypatch.setattr(volume_keys, "KEEP_UNUSED_S", 60)
    play(story, node_count=2)


@pytest.mark.parametrize("old_files", ["stay", pytest.param("are damaged", marks=deep), pytest.param("are gone", marks=deep)])
def test_a_new_machine_continues_the_backup_that_it_has_restored(tmp_path, old_files):
    first, worlds = {}, []

    def pages(volumes):
        return {name: page for name, (_, page) in volumes.items()}

    async def old(shop):
        await shop.up()
        shop.write()
        # The first node of each cluster has the same key.
        await shop.do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)), 1)
        await shop.back_up_app()
        first.update(newest_volumes(tmp_path))
        worlds.append(shop.world)

    async def new(shop):
        shop.world.continue_rows_of(worlds[0])
        # Each cluster's clock starts at the same time.
        await trio.sleep(60)
        await shop.restore_app(source=str(tmp_path))
        (folder,) = tmp_path.glob("packs/*")
        for path in folder.glob("*/*"):
            if old_files == "are damaged":
                path.write_bytes(path.read_bytes()[:-1])
            elif old_files == "are gone":
                path.unlink()
        added = await shop.do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        assert OTHER_WRITER_NOTE in added["notes"]
        await shop.back_up_app()
        if old_files == "stay":
            assert pages(newest_volumes(tmp_path)) == pages(first)
            assert newest_volumes(tmp_path) != first
        # The old machine may still prune its own files.
        shutil.rmtree(folder)
        for path in tmp_path.glob(f"backups/{folder.name}.*"):
            path.unlink()
        shop.world.processes("db")[0].write(3)
        await shop.restore_app(source="usb")
        assert shop.rows == ({1}, {2})

    play(old, node_count=2)
    play(new, seed=2)


@deep
def test_a_precopy_passes_inherited_keys_on_to_the_export(tmp_path, monkeypatch):
    monkeypatch.setattr(export, "SPOOLED_SIZE_MAX_BYTES", -1)
    test_unchanged_volumes_are_not_sent_again(tmp_path, 1, (separate, join))


@deep
def test_nothing_is_inherited_until_all_members_know_of_it(tmp_path, monkeypatch):
    async def story(shop):
        await shop.up()
        await shop.back_up_app(tmp_path)
        first = newest_keys(tmp_path)
        await separate(shop)
        await shop.back_up_app()
        assert newest_keys(tmp_path).isdisjoint(first)
        assert not any(volume.key_box for volume in newest_record(tmp_path)[1].volumes)

    monkeypatch.setattr(Capability.INHERITED_KEYS, "since", "99.0.0")
    play(story)
