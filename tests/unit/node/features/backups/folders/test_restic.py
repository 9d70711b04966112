"""Backups and restores of a folder, with real restic."""

import itertools
import os
import shutil
import stat
import subprocess
import tempfile
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from bench.macro.s3_server import KEY_ID, SECRET, s3_server
from formation.backup.folders.browse import copy_from_folder, find_folder, list_folder
from formation.backup.folders.snapshot import remove
from formation.backup.target.location import Access
from formation.backup.target.rclone import open_storage
from formation.backup.target.record import WriterKey, folder_password
from formation.backup.target.storage import DeletionDeniedError, Directory, TargetFullError, read_marker
from formation.client.backups.credentials import find_access
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError
from formation.core.share import folder_share_name
from formation.core.units import MIB
from formation.node.features.backups.folders.upkeep import folder_failure
from formation.vmm.devices.folders.hidden import REPLACED
from tests.debian_packages import prefix_once, unpack
from tests.target_servers import openssh_server
from tests.unit.node.features.backups.folders.home import Home, contents, flip, write
from tests.unit.node.nodes import USER

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("restic"), reason="needs restic")]
deep = pytest.mark.deep("backups")
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
NOBODY = 65534
NAMES = ("a.jpg", "2024/b [1]*.jpg", "2024/new\nline", "ü: \\ $HOME, ", "caf\udce9", "caf\udce8", "\udcff/c")
FILES = {name: os.fsencode(name) for name in NAMES}


@pytest.fixture
async def home(tmp_path):
    home = Home(tmp_path)
    await home.offer()
    write(home.photos, FILES)
    return home


@pytest.fixture(params=["installed", "trixie"])
def any_restic(request, monkeypatch):
    if (suite := request.param) != "installed":
        fill = lambda prefix: unpack(suite, "restic", into=prefix, has_dependencies=False)  # noqa: E731
        monkeypatch.setenv("PATH", f"{prefix_once(f'restic-{suite}', 'usr/bin/restic', fill)}/usr/bin", prepend=os.pathsep)


@contextmanager
def mounted(path, size="8m"):
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", path], check=True)


async def test_a_drill_finds_a_file_that_does_not_restore_and_ignores_later_edits(home):
    write(home.photos, {"large.jpg": os.urandom(MIB)})
    saved = await home.back_up()
    write(home.photos, {"a.jpg": b"edited"})
    assert (await home.restore(saved, "sample")).failed == ()
    flip(home.stored("data")[0])
    assert "large.jpg" in (await home.restore(saved, "sample")).failed


async def test_a_lost_folder_comes_back_with_its_links_modes_and_times(home):
    photos = home.photos
    (photos / "link").symlink_to("/nowhere")
    (photos / "same").hardlink_to(photos / "a.jpg")
    for name, mode in (("", 0o750), ("2024", 0o2775), ("a.jpg", 0o4755)):
        (photos / name).chmod(mode)
    os.utime(photos / "a.jpg", (1, 1))
    saved = await home.back_up()
    assert (saved.error, saved.snapshots[0].file_count) == ("", len(FILES) + 1)
    shutil.rmtree(photos)
    with pytest.raises(NotFoundError):
        await home.restore(saved)
    assert not (await home.restore(saved, "compare", operator=os.geteuid())).exists
    assert not photos.exists()
    await home.restore(saved, operator=os.geteuid())
    assert contents(photos) == FILES | {"same": b"a.jpg"}
    assert [stat.S_IMODE((photos / name).stat().st_mode) for name in ("", "2024", "a.jpg")] == [0o750, 0o2775, 0o755]
    assert ((photos / "same").stat().st_nlink, (photos / "same").stat().st_mtime) == (2, 1)
    assert (photos / "link").readlink() == Path("/nowhere")


@deep
async def test_a_restore_replaces_only_on_request_and_keeps_what_it_replaces(home):
    saved, later = await home.back_up(), {"a.jpg": b"edited", "caf\udce8": b"edited", "new": b"new"}
    for name in NAMES:
        (home.photos / name).unlink()
    write(home.photos, later)
    await home.restore(saved, "stage")
    assert contents(home.photos) == later
    assert (await home.restore(saved)).missing_count == len(FILES) - 2
    assert contents(home.photos) == FILES | later
    await home.restore(saved, "stage", overwrites=True)
    write(home.photos, {NAMES[1]: b"meanwhile"})
    result = await home.restore(saved, overwrites=True)
    assert contents(home.photos) == FILES | {"new": b"new"}
    assert contents(home.photos / result.replaced_into) == {"a.jpg": b"edited", "caf\udce8": b"edited", NAMES[1]: b"meanwhile"}


@deep
async def test_a_restore_stays_within_the_folder_and_its_offer(home, tmp_path):
    saved, outside = await home.back_up(), tmp_path / "outside"
    outside.mkdir()
    shutil.rmtree(home.photos / "2024")
    for name in ("2024", ".formation-restore"):
        (home.photos / name).symlink_to(outside)
    await home.restore(saved, overwrites=True)
    assert (contents(home.photos), os.listdir(outside)) == (FILES, [])
    with pytest.raises(DeniedError, match="does not offer"):
        await home.restore(saved, account="another")
    private = tmp_path / "data/new"
    with pytest.raises(DeniedError, match="private to the node"):
        await home.restore(saved, operator=os.geteuid(), path=str(private), share=folder_share_name(private))
    await home.offer(is_read_only=True)
    with pytest.raises(DeniedError, match="for writing"):
        await home.restore(saved)


@deep
async def test_a_missing_folder_is_an_error_and_keeps_its_last_snapshot(home):
    good = await home.back_up()
    shutil.rmtree(home.photos)
    home.photos.mkdir()
    await home.back_up()
    assert f"{home.photos}: an empty directory" in folder_failure(home.last).message
    home.photos.rmdir()
    failed = await home.back_up()
    assert failed.error == "it does not exist"
    assert failed.snapshots == good.snapshots
    await home.prune(failed, is_urgent=True)
    await home.restore(failed, operator=os.geteuid())
    assert contents(home.photos) == FILES


@deep
async def test_a_folder_that_its_app_has_emptied_gives_a_warning(tmp_path):
    home = Home(tmp_path)
    await home.offer()
    write(home.photos, {"scan": b"1"})
    await home.back_up()
    (home.photos / "scan").unlink()
    assert not (await home.back_up()).error
    assert "is empty" in home.last.warnings[0]


@deep
@as_root
async def test_an_unmounted_disk_is_an_error_also_inside_the_folder(home):
    with mounted(home.photos):
        await home.offer()
        with mounted(home.photos / "nas"):
            write(home.photos, {"nas/old/a": b"1"})
            saved = await home.back_up()
            shutil.rmtree(home.photos / "nas/old")
            await home.restore(saved)
            assert contents(home.photos) == {"nas/old/a": b"1"}
            assert (await home.restore(saved, "compare")).mounted == ("nas",)
        assert (await home.restore(saved, "compare")).mounted == ()
        assert (await home.back_up()).error == f"nothing is mounted at {home.photos}/nas"
    assert (await home.back_up()).error == "its file system is not mounted"


@deep
@as_root
async def test_a_backup_has_the_rights_of_the_offer_and_reports_what_it_cannot_read():
    with tempfile.TemporaryDirectory() as root:
        os.chmod(root, 0o755)
        home = Home(Path(root))
        os.chown(home.photos, NOBODY, NOBODY)
        await home.offer(user=NOBODY)
        write(home.photos, {"a": b"1", "b": b"1"})
        assert not (await home.back_up()).error
        write(home.photos, {"a": b"2", "b": b"secret"})
        (home.photos / "b").chmod(0o600)
        saved = await home.back_up()
        assert saved.error == f"1 path in it could not be read, such as {home.photos}/b"
        await home.prune(saved)
        for name in "ab":
            (home.photos / name).unlink()
        await home.restore(saved)
        assert contents(home.photos) == {"a": b"2", "b": b"1"}
        assert (home.photos / "a").stat().st_uid != 0


@deep
async def test_a_folder_is_stored_once_even_with_two_apps_and_the_target_inside(tmp_path):
    home = Home(tmp_path, usb="photos/usb")
    await home.offer()
    write(home.photos, {"video": os.urandom(MIB), "usb/notes": b"mine"})
    first, second = await home.back_up(), await home.back_up("gallery")
    assert second.sent_bytes < MIB // 20 < MIB < first.sent_bytes
    assert second.snapshots[0].file_count == 2


@deep
@pytest.mark.parametrize("harm", [flip, Path.unlink])
async def test_damage_is_found_salvaged_and_repaired_from_the_folder(home, tmp_path, harm):
    first, video = await home.back_up(), {"2024/video": os.urandom(MIB)}
    write(home.photos, video)
    second = await home.back_up()
    assert not (await home.verify(first, second)).damaged
    harm(home.stored("data")[0])
    before = contents(home.usb)
    assert (await home.verify(first, second)).damaged == {second.snapshots[0].id}
    shutil.rmtree(home.photos / "2024")
    with pytest.raises(NotFoundError, match="damaged"):
        await home.restore(second, "stage")
    assert (await home.restore(second, salvages=True)).failed == ("2024/video",)
    assert (contents(home.photos), contents(home.usb)) == (FILES, before)
    # The repair drops the pack from the index.
    await home.back_up()
    lost = copy_from_folder(home.storage, home.target.key.keyring, second, "2024", tmp_path / "copy")
    assert (lost, len(contents(tmp_path / "copy"))) == ([f"{home.photos}/2024/video"], 2)


@deep
@pytest.mark.parametrize("kind", ["data", "index", "keys", "trees"])
async def test_the_next_backup_heals_earlier_ones(home, kind):
    write(home.photos, {"video": os.urandom(MIB)})
    first, files = await home.back_up(), contents(home.photos)
    flip(home.stored("data")[-1] if kind == "trees" else home.stored(kind)[0])
    if kind in ("index", "keys"):
        assert list_folder(home.storage, home.target.key.keyring, first, "video")[0].size == MIB
    healths = [await home.verify(first, share=0.51) for _ in range(3)]
    assert bool(healths[-1].damaged) == (kind in ("data", "trees"))
    second = await home.back_up()
    assert not second.error
    assert not (await home.verify(first, second, share=0)).damaged
    await home.prune(first, second)
    env = os.environ | {"RESTIC_PASSWORD": folder_password(home.target.key.keyring, first.repository.name)}
    repository = home.usb / "folders" / first.repository.name
    await trio.run_process(["restic", "--no-cache", "--no-lock", "-r", repository, "check", "--read-data"], env=env)
    shutil.rmtree(home.photos)
    await home.restore(first, operator=os.geteuid())
    assert contents(home.photos) == files


@deep
async def test_a_file_that_the_folder_no_longer_has_is_repaired_from_another_target(home, tmp_path, any_restic):
    files = {'2024/v"[1]': os.urandom(5 * MIB), "note": b"first"}
    write(home.photos, files)
    (other := Home(tmp_path, usb="second")).offers = home.offers
    first, _ = await home.back_up(), await other.back_up()
    (home.photos / '2024/v"[1]').unlink()
    write(home.photos, {"note": b"second"})
    flip(home.stored("data")[0])
    await home.verify(first)
    second, _ = await home.back_up(), await other.back_up()
    assert (await home.verify(first, second)).damaged == {first.snapshots[0].id}
    before = contents(other.usb)
    await home.repair_from(other, first, second)
    assert (contents(other.usb), (await home.verify(first, second)).damaged) == (before, set())
    await home.prune(first, second, is_urgent=True)
    assert len(home.stored("snapshots")) == 2
    for path in (home.photos, other.usb):
        shutil.rmtree(path)
    await home.restore(first, operator=os.geteuid())
    assert contents(home.photos) == FILES | files


@deep
@pytest.mark.xfail(strict=True, reason="each machine has its own restic repository")
async def test_a_new_machine_does_not_send_a_library_again(home):
    write(home.photos, {"video": os.urandom(MIB)})
    await home.back_up()
    home.target.key = WriterKey.derive(USER, "new")
    assert (await home.back_up()).sent_bytes < MIB


@deep
@as_root
async def test_a_full_target_gets_its_space_back_and_can_be_pruned(tmp_path):
    with mounted(tmp_path / "usb"):
        home = Home(tmp_path)
        await home.offer()
        write(home.photos, {"video": os.urandom(3 * MIB)})
        await home.back_up()
        write(home.photos, {"video": os.urandom(3 * MIB)})
        kept, packs = await home.back_up(), home.stored("data")
        write(home.photos, {"video": os.urandom(3 * MIB)})
        failed = await home.back_up()
        assert isinstance(folder_failure(home.last), TargetFullError)
        assert (failed.snapshots, home.stored("data")) == (kept.snapshots, packs)
        write(home.usb, {"filler": bytes(shutil.disk_usage(home.usb).free)})
        await home.prune(failed, is_urgent=True)
        (home.usb / "filler").unlink()
        assert not (await home.back_up()).error
        assert not (await home.verify(kept)).damaged


@deep
async def test_an_interrupted_backup_goes_on_where_it_was(home):
    write(home.photos, {"video": os.urandom(96 * MIB)})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(home.back_up)
        while not list(home.usb.glob("folders/*/data/*/" + "?" * 64)):  # noqa: ASYNC110 - another process writes them
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    saved = await home.back_up()
    assert not saved.error
    assert 0 < saved.sent_bytes < 90 * MIB


@deep
async def test_files_are_listed_and_copied_without_a_node(home, tmp_path):
    await home.back_up()
    assert find_folder(home.last, f"{home.photos}2") is None
    folder, inner = find_folder(home.last, f"{home.photos}/2024/")
    source = home.storage, home.target.key.keyring, folder
    assert [entry.name for entry in list_folder(*source, inner)] == ["b [1]*.jpg", "new\nline"]
    assert copy_from_folder(*source, "a.jpg", tmp_path / "copy") == []
    assert (tmp_path / "copy").read_bytes() == b"a.jpg"
    with pytest.raises(NotFoundError):
        copy_from_folder(*source, "absent", tmp_path / "other")


@deep
async def test_files_that_come_and_go_do_not_fail_a_backup(home):
    async def churn():
        for number in itertools.count():
            write(home.photos, {f"cache/{number}/a": b"1", f"cache/{number}.tmp": b"1", f"cache/{number % 100}-journal": b"1"})
            shutil.rmtree(home.photos / f"cache/{number - 50}", ignore_errors=True)
            for name in (f"{number - 50}.tmp", f"{(number - 50) % 100}-journal"):
                (home.photos / "cache" / name).unlink(missing_ok=True)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(churn)
        errors = [(await home.back_up()).error for _ in range(4)]
        nursery.cancel_scope.cancel()
    assert errors == [""] * 4


@deep
async def test_a_lost_directory_listing_costs_only_its_directory(home, tmp_path, any_restic):
    """Debian 13's restic panics where the others report an error."""
    write(home.photos, {"2024/video": os.urandom(MIB)})
    await home.back_up()
    listings = home.stored("data")[-1]
    write(home.photos, {"new": b"new"})
    saved = await home.back_up()
    listings.unlink()
    for path in (home.photos, tmp_path / "data/folder-backups"):
        shutil.rmtree(path)
    result = await home.restore(saved, operator=os.geteuid(), salvages=True)
    assert result.failed == ("2024", "\ufffd")
    assert contents(home.photos) == {name: data for name, data in FILES.items() if "/" not in name} | {"new": b"new"}
    flip(home.stored("snapshots")[0].with_name(saved.snapshots[0].id))
    shutil.rmtree(tmp_path / "data/folder-backups")
    with pytest.raises(NotFoundError, match="damaged"):
        await home.restore(saved)


@contextmanager
def s3(folder):
    if not shutil.which("weed"):
        pytest.skip("needs SeaweedFS")
    with s3_server(folder / "s3") as port:
        yield Access(location=f"s3:http://127.0.0.1:{port}/home/backups", key_id=KEY_ID, secret=SECRET)


@contextmanager
def sftp(folder):
    with openssh_server(folder) as (port, _):
        yield find_access(f"sftp://root@127.0.0.1:{port}{folder}/backups", folder / "user")


@deep
@pytest.mark.skipif(not shutil.which("rclone"), reason="needs rclone")
@pytest.mark.parametrize("server", [s3, pytest.param(sftp, marks=as_root)])
async def test_a_folder_returns_from_a_server_after_a_repair_and_pruning(home, tmp_path, server):
    with server(tmp_path) as home.access, closing(open_storage(home.access)) as home.storage:
        home.storage.prepare(may_create=True)
        read_marker(home.storage, may_create=True)
        write(home.photos, {"video": os.urandom(20 * MIB)})
        first = await home.back_up()
        sizes = home.storage.list(packs := f"folders/{first.repository.name}/data")
        largest = max(sizes, key=sizes.get)
        home.storage.write(f"{packs}/{largest[:2]}/{largest}", [b"cut short"])
        assert (await home.verify(first)).damaged
        assert not (await home.verify(first, await home.back_up())).damaged
        (home.photos / "video").unlink()
        await home.prune(saved := await home.back_up())
        health = await home.verify(saved)
        assert not health.damaged
        assert health.read_bytes == health.size_bytes < MIB
        shutil.rmtree(home.photos)
        await home.restore(saved, operator=os.geteuid())
    assert contents(home.photos) == FILES


@deep
async def test_a_target_that_deletes_nothing_is_repaired_too(home):
    class Locked(Directory):
        def delete(self, path):
            raise DeletionDeniedError(f"{path} is locked")

    home.storage = Locked(str(home.usb))
    home.connect = lambda: nullcontext(SimpleNamespace(storage=home.storage, run=in_thread))
    write(home.photos, {"video": os.urandom(MIB)})
    first, files = await home.back_up(), contents(home.photos)
    flip(home.stored("data")[0])
    assert (await home.verify(first)).damaged
    second = await home.back_up()
    assert not (await home.verify(first, second)).damaged
    with pytest.raises(DeletionDeniedError):
        await home.prune(second)
    for saved in (second, first):
        shutil.rmtree(home.photos)
        await home.restore(saved, operator=os.geteuid())
        assert contents(home.photos) == files


@deep
@pytest.mark.parametrize(
    ("deleted", "left", "others"), [("app.db", "app.db-wal", {}), ("PG_VERSION", "base/1", {"base/2": b"old"})]
)
async def test_a_database_that_cannot_be_completed_stops_the_restore(home, deleted, left, others):
    write(home.photos, files := {deleted: b"old", left: b"old"} | others)
    saved = await home.back_up()
    (home.photos / deleted).unlink()
    write(home.photos, {left: b"newer"})
    for action in ("compare", "place"):
        with pytest.raises(ConflictError, match=f"lacks {deleted}"):
            await home.restore(saved, action)
    await home.restore(saved, overwrites=True)
    assert contents(home.photos) == FILES | files


@deep
async def test_a_repeated_restore_completes_a_database(home):
    write(home.photos, files := {"PG_VERSION": b"16", "base/1": b"rows", "global/pg_control": b"state"})
    saved = await home.back_up()
    for name in os.listdir(home.photos):
        remove(home.photos / name)
    await home.restore(saved, "stage")
    # This is what a worker leaves if it is killed after its first move.
    (home.photos / ".formation-restore/staged.json").unlink()
    (home.photos / ".formation-restore/share/PG_VERSION").rename(home.photos / "PG_VERSION")
    await home.restore(saved)
    assert contents(home.photos) == FILES | files


@deep
async def test_photos_beside_a_database_are_not_part_of_it(home):
    write(home.photos, {"data.mdb": b"old"})
    saved = await home.back_up()
    write(home.photos, {"data.mdb": b"newer", "2024/new": b"new"})
    result = await home.restore(saved, overwrites=True)
    assert (result.changed_count, contents(home.photos / result.replaced_into)) == (1, {"data.mdb": b"newer"})


@deep
async def test_salvage_keeps_a_database_whose_backup_is_damaged(home):
    write(home.photos, {"app.db": os.urandom(MIB), "app.db-wal": b"old"})
    saved = await home.back_up()
    flip(home.stored("data")[0])
    write(home.photos, live := {"app.db": b"newer", "app.db-wal": b"newer"})
    result = await home.restore(saved, overwrites=True, salvages=True)
    assert (result.failed, result.changed_count, contents(home.photos)) == (("app.db",), 0, FILES | live)


@deep
async def test_a_missing_folder_is_staged_and_no_service_starts_on_it_meanwhile(home):
    write(home.photos, {"video": os.urandom(MIB)})
    saved, shares = await home.back_up(), home.last.release.services[0].spec.shares
    shutil.rmtree(home.photos)
    flip(home.stored("data")[0])
    with pytest.raises(NotFoundError, match="damaged"):
        await home.restore(saved, "stage", operator=os.geteuid())
    with pytest.raises(FormationError, match="restore has not finished"):
        await home.offers.resolve(home.account, shares)
    await home.restore(saved, salvages=True)
    assert await home.offers.resolve(home.account, shares)


async def in_thread(work, *arguments, **keywords):
    return await trio.to_thread.run_sync(lambda: work(*arguments, **keywords))


async def test_replaced_files_are_neither_measured_nor_backed_up_also_in_an_inner_folder(home):
    write(home.photos, {f"{REPLACED}/time/db": bytes(MIB), f"appdata/{REPLACED}/time/db": bytes(MIB)})
    saved = await home.back_up()
    measured = await home.restore(saved, "measure")
    assert (measured.size_bytes, saved.snapshots[0].size_bytes) == (sum(map(len, FILES.values())),) * 2
