"""`backup ls` and `cp` at a target, with only the words of the key."""

import json
import socket
from unittest.mock import Mock

import pytest

from formation.backup.ext4.paging import accept_listener
from formation.backup.target.watch import Watched
from formation.cli.backups.points import warn_of_later_backup
from formation.client.backups.targets import Targets
from formation.client.copies.resolver import Resolver
from formation.core.crypto.key_words import words_of
from formation.core.units import MIB
from tests.unit.backup.archives import OWNER
from tests.unit.backup.real_target import RealTarget

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return RealTarget(tmp_path_factory.mktemp("browse"))


@pytest.fixture
def backup(run, target, tmp_path):
    (words := tmp_path / "words").write_text(" ".join(words_of(OWNER)))
    return lambda *more: run("backup", *map(str, more), "--from", str(target.path), "--key", str(words))


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_file_is_read_without_fetching_the_others(backup, target, monkeypatch):
    sizes, read = [], Watched.read
    monkeypatch.setattr(Watched, "read", lambda *arguments: sizes.append(arguments[-1]) or read(*arguments))
    before = sorted(target.path.rglob("*"))
    result = backup("cp", "shop-db:/data/rows", "-")
    assert result.out == "new"
    assert "Machine attic" in result.err
    assert 0 < sum(sizes) < MIB
    assert sorted(target.path.rglob("*")) == before


def test_a_target_lists_its_backups(backup):
    (row,) = json.loads(backup("ls", "--json").out)
    assert (row["app"], row["machine"].split()[0], list(row["volumes"])) == ("shop", "attic", ["shop-data"])
    assert "shop-db, shop-data" in backup("ls", "shop-typo:/").err


@deep
@pytest.mark.parametrize("source", ["shop:/shop-data/album", "shop-data:/album", "shop-db:/data/album"])
def test_an_app_a_volume_and_a_vm_lead_to_the_same_files(backup, source):
    assert [row["name"] for row in json.loads(backup("ls", source, "--json").out)] == ["a", "b"]


@pytest.mark.parametrize("level", [0, pytest.param(1, marks=deep)])
def test_a_copy_has_the_intact_files_and_names_the_others(backup, target, tmp_path, level):
    with target.damaged(target.offset_of("video", 17 * MIB), level=level):
        result = backup("cp", "shop-db:/data", tmp_path / "copy")
    assert (result.status, "damaged: /data/video" in result.err) == (5, True)
    assert files_in(tmp_path / "copy") == {name: data for name, data in target.files.items() if name != "video"}


@deep
def test_a_damaged_file_does_not_replace_an_existing_one(backup, target, tmp_path):
    (tmp_path / "video").write_text("mine")
    with target.damaged(target.offset_of("video", MIB)):
        assert "/data/video is damaged" in backup("cp", "shop-db:/data/video", tmp_path, "--force").err
    assert (tmp_path / "video").read_text() == "mine"


@deep
def test_lost_metadata_is_not_shown_as_absence(backup, target):
    with target.damaged(target.offset_of("album")):
        assert "damaged: /data/album" in backup("ls", "shop-db:/data/album").err
        assert "/data/album is damaged" in backup("cp", "shop-db:/data/album/b", "-").err
    with target.damaged(target.inode_offset_of("/")):
        assert "damaged: /data" in backup("ls", "shop-db:/data").err
    with target.damaged(0):
        result = backup("ls", "shop-db:/data")
        assert ("video" in result.out, "last changes" in result.err) == (True, True)


def test_without_a_listener_the_whole_image_is_fetched():
    (ours, theirs), filled = socket.socketpair(), []
    with ours, theirs:
        theirs.send(b"\n")
        assert accept_listener(ours, lambda *span: filled.append(span), 7) is None
    assert filled == [(0, 7)]


@pytest.mark.parametrize(
    ("app", "taken_ms", "is_warned"), [("shop", 10_000, True), ("shop", 59_000, False), ("", 10_000, False)]
)
def test_a_point_that_is_older_than_a_targets_backup_gets_a_warning(monkeypatch, app, taken_ms, is_warned):
    rows = [{"name": "nas", "apps": {}}, {"name": "usb", "apps": {"shop": {"done_ms": 60_000}}}]
    monkeypatch.setattr(Resolver, "app_with", lambda *_: app)
    monkeypatch.setattr(Targets, "list", lambda _: rows)
    warn_of_later_backup(cli := Mock(), {"name": "shop-db"}, {"taken_ms": taken_ms})
    assert ("usb has a later backup" in str(cli.out.warn.call_args)) == is_warned
