"""The repair of a real ext4 volume whose backup is damaged."""

import shutil
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.backup.ext4.check import find_damage
from formation.backup.ext4.lost import LostRanges
from formation.backup.ext4.salvage import DATA_LOST, JOURNAL_LOST, NAMES_LOST, salvage
from formation.backup.reader import restore_disk
from formation.backup.target.location import Access
from formation.backup.target.pack_reader import PackReader
from formation.backup.target.repository import packs_folder
from formation.backup.target.spares import Spares
from formation.core.errors import DecodeError, NotFoundError
from formation.core.units import MIB
from tests.unit.backup.ext4_images import debugfs
from tests.unit.backup.points import KEYRING
from tests.unit.backup.real_target import VOLUME, WRITER, RealTarget

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return RealTarget(tmp_path_factory.mktemp("salvage"))


def salvaged(target, folder):
    """Return the problems that are named, and the files that differ from the originals."""
    with target.packs() as packs:
        restore_disk(PackReader(packs), KEYRING, target.root, VOLUME, folder / "disk", lost=(lost := LostRanges()))
    with (folder / "disk").open("r+b") as disk:
        problems = dict(salvage(disk.fileno(), lost))
        assert not find_damage(disk.fileno())
    (out := folder / "out").mkdir()
    debugfs(folder / "disk", f"rdump / {out}")
    return problems, {
        name for name, data in target.files.items() if not (out / name).exists() or (out / name).read_bytes() != data
    }


@pytest.mark.parametrize("level", [0, pytest.param(1, marks=deep)])
def test_a_damaged_block_or_page_costs_only_its_file(target, tmp_path, level):
    with target.damaged(target.offset_of("video", 17 * MIB), level=level):
        with target.packs() as packs, pytest.raises(NotFoundError) as caught:
            restore_disk(PackReader(packs), KEYRING, target.root, VOLUME, tmp_path / "disk")
        assert "--salvage" in caught.value.hint
        assert salvaged(target, tmp_path) == ({"/video": DATA_LOST}, {"video"})


@deep
def test_the_files_of_a_lost_directory_are_reconnected_and_checked(target, tmp_path):
    with target.damaged(target.offset_of("album")):
        problems, _ = salvaged(target, tmp_path)
    assert problems["/album"] == NAMES_LOST
    found = {f"/lost+found/{path.name}": path.read_bytes() for path in (tmp_path / "out/lost+found").iterdir()}
    assert [data for path, data in found.items() if path not in problems] == [target.files["album/b"]]


@deep
def test_a_lost_superblock_costs_no_file(target, tmp_path):
    with target.damaged(0):
        assert salvaged(target, tmp_path)[1] == set()


@deep
def test_a_lost_journal_is_named(target, tmp_path):
    with target.damaged(target.offset_of("<8>")):
        assert salvaged(target, tmp_path) == ({"/": JOURNAL_LOST}, {"rows"})


@deep
@pytest.mark.parametrize("level", [1, 5])
def test_a_volume_without_its_index_is_not_passed_off_as_empty(target, tmp_path, level):
    with target.damaged(0, level=level), pytest.raises(DecodeError, match=r"too much|none of its files"):
        salvaged(target, tmp_path)


@deep
def test_another_target_replaces_a_missing_pack(target, tmp_path):
    others = [Access(location=str(tmp_path / "absent")), Access(location=str(shutil.copytree(target.path, tmp_path / "nas")))]
    spares = Spares(others, packs_folder("shop", WRITER.writer), tmp_path)
    with target.damaged(target.offset_of("video", 17 * MIB), loses_pack=True), target.packs() as packs, closing(spares):
        restore_disk(PackReader(packs, spares), KEYRING, target.root, VOLUME, tmp_path / "disk")
    debugfs(tmp_path / "disk", f"dump video {tmp_path}/video")
    assert (tmp_path / "video").read_bytes() == target.files["video"]


RANGES = st.builds(lambda start, size: range(start, start + size), st.integers(0, 40), st.integers(1, 8))


@given(st.lists(RANGES), RANGES)
def test_lost_ranges_are_a_set(added, probe):
    lost = LostRanges()
    for each in added:
        lost.add(each.start, each.stop)
    assert lost.overlaps(probe.start, probe.stop) == any(set(probe) & set(each) for each in added)
