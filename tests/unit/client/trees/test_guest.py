"""Sending, merging, reverting and fetching, against the real guest program."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path

import pytest

from formation.client.trees import staging
from formation.client.trees.local import scan
from formation.core.errors import ConflictError, UnavailableError
from tests.unit.client.trees.volume import Volume, described, odd_tree, texts, write

pytestmark = pytest.mark.slow
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")
POSTGRES = {"db/PG_VERSION": "16", "db/base/1": "one", "db/base/2": "two", "app.conf": "a"}


@pytest.fixture
def volume(tmp_path: Path) -> Volume:
    return Volume(tmp_path / "volume")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return tmp_path / "data"


def test_first_send_keeps_everything_and_an_unchanged_tree_costs_one_small_request(volume: Volume, source: Path) -> None:
    assert volume.send(odd_tree(source)).is_first
    assert described(volume.content) == described(source)
    assert (volume.content / "sparse").stat().st_blocks * 512 < 300_000
    merge = volume.tree.compare(scan(source))
    assert not merge.has_changes
    assert not merge.is_record_stale
    assert volume.sent_bytes < 500


def test_first_send_resumes_inside_a_file(volume: Volume, source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "CHECKPOINT_SIZE_BYTES", 2**18)
    write(source, {"a": "1" * 2**20, "b": os.urandom(2**20).hex(), "0gone": "x"})
    volume.cut_after_bytes = 5 * 2**19
    with pytest.raises(UnavailableError):
        volume.send(source)
    assert not volume.content.exists()
    volume.cut_after_bytes = None
    (source / "0gone").unlink()
    volume.send(source)
    assert described(volume.content) == described(source)
    assert volume.sent_bytes < 2**20
    os.utime(source / "b"), os.utime(volume.content / "b")
    assert not volume.send(source).has_changes


def test_each_side_keeps_its_own_changes(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"user": "1", "service": "1", "removed": "1", "mode": "1"}))
    write(source, {"user": "2", "new/file": "2"})
    (source / "mode").chmod(0o600), source.chmod(0o711)
    write(volume.content, {"service": "3", "own/file": "3"})
    (volume.content / "removed").unlink()
    assert volume.send(source).sent == (".", "mode", "new/file", "user")
    assert texts(volume.content) == {"user": "2", "new/file": "2", "service": "3", "own/file": "3", "mode": "1"}
    assert [path.stat().st_mode & 0o777 for path in (volume.content, volume.content / "mode")] == [0o711, 0o600]


@pytest.mark.parametrize(("prefer", "result"), [("local", "2"), ("service", "3")])
def test_conflict_sends_nothing_and_a_choice_is_remembered(volume: Volume, source: Path, prefer: str, result: str) -> None:
    volume.send(write(source, {"both": "1", "other": "1"}))
    write(source, {"both": "2", "other": "2"}), write(volume.content, {"both": "3"})
    with pytest.raises(ConflictError, match="data/both") as error:
        volume.send(source)
    assert "--prefer local" in error.value.hint
    assert texts(volume.content) == {"both": "3", "other": "1"}
    merge = volume.send(source, prefer=prefer)
    volume.send(write(source, {"other": "4"}))
    assert texts(volume.content) == {"both": result, "other": "4"}
    assert prefer == "service" or texts(Path(merge.replaced_path)) == {"both": "3"}


def test_deletion_needs_consent(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"a": "1", "b": "1", "d/c": "1", "e/c": "1"}))
    (source / "a").unlink()
    with pytest.raises(ConflictError, match="you have deleted"):
        volume.send(source)
    volume.send(source, prefer="service")
    shutil.rmtree(source / "d"), shutil.rmtree(source / "e"), write(volume.content, {"e/own": "2"})
    assert volume.send(source, may_delete=True).deleted == ("d/c", "e/c")
    assert texts(volume.content) == {"a": "1", "b": "1", "e/own": "2"}
    assert not (volume.content / "d").exists()


def test_absent_or_emptied_source_changes_nothing(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"a": "1"}))
    (source / "a").unlink()
    assert not volume.send(source, may_delete=True).is_record_stale
    source.rmdir()
    assert not volume.send(source, may_delete=True).is_record_stale
    assert texts(volume.content) == {"a": "1"}


@as_root
@pytest.mark.parametrize("is_clone", [True, False])
def test_new_owner_of_everything_does_not_reach_a_database(volume: Volume, source: Path, is_clone: bool) -> None:
    volume.send(write(source, POSTGRES))
    before = described(write(volume.content, {"db/base/1": "ONE"}))
    source = write(source.with_name("clone"), POSTGRES) if is_clone else source
    for path in (source, *source.rglob("*")):
        os.chown(path, 501, 20)
    merge = volume.send(source)
    assert merge.is_record_stale
    assert not merge.has_changes
    assert described(volume.content) == before


@as_root
def test_chown_in_place_arrives(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"a": "1"}))
    os.chown(source, 472, 0), os.chown(source / "a", 472, 0)
    volume.send(source)
    assert described(volume.content) == described(source)


@pytest.mark.parametrize(
    ("files", "edit", "written", "unit"),
    [(POSTGRES, "db/base/1", "db/base/3/new", "db"), ({"x.sqlite": "1"}, "x.sqlite", "x.sqlite-wal", "x.sqlite")],
)
def test_database_is_taken_whole(volume: Volume, source: Path, files: dict, edit: str, written: str, unit: str) -> None:
    volume.send(write(source, files))
    write(source, {edit: "local"})
    theirs = texts(write(volume.content, {written: "service"}))
    assert volume.tree.compare(scan(source)).conflicts == (unit,)
    kept = Path(volume.send(source, prefer="local").replaced_path)
    assert texts(volume.content) == texts(source)
    assert texts(kept) == {name: text for name, text in theirs.items() if name.startswith(unit)}
    assert volume.tree.undo(scan(source).digest)
    assert texts(volume.content) == theirs


def test_file_beside_the_services_own_database_arrives(volume: Volume, source: Path) -> None:
    volume.send(write(source, {}))
    write(volume.content, {"PG_VERSION": "16"})
    volume.send(write(source, {"README": "r"}), prefer="local")
    assert texts(volume.content) == {"PG_VERSION": "16", "README": "r"}


def test_volume_root_gets_no_record_until_a_file_is_sent(tmp_path: Path, source: Path) -> None:
    volume = Volume(tmp_path / "volume", "")
    write(volume.root, {"same": "1", "own": "1"})
    volume.send(write(source, {"same": "1"}))
    assert sorted(os.listdir(volume.root)) == ["own", "same"]
    assert volume.tree.compare(scan(write(source, {"own": "2"}))).conflicts == ("own",)
    volume.send(write(source, {"own": "1", "new": "1"}))
    volume.tree.fetch(tmp_path / "back")
    assert sorted(os.listdir(tmp_path / "back")) == ["new", "own", "same"]


def test_single_file_is_sent_reverted_and_fetched(volume: Volume, tmp_path: Path) -> None:
    file = write(tmp_path, {"file": "1"}) / "file"
    volume.send(file)
    assert not volume.tree.undo(scan(file).digest)
    volume.send(write(tmp_path, {"file": "2"}) / "file")
    assert not volume.tree.undo(bytes(32))
    assert volume.content.read_text() == "2"
    assert volume.tree.undo(scan(file).digest)
    assert volume.content.read_text() == "1"
    assert volume.send(file).sent == (".",)
    write(volume.root, {"files": "3"})
    volume.tree.fetch(file)
    assert file.read_text() == "3"


def test_undo_spares_what_the_service_has_changed_since(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"a": "1", "b": "1", "d/gone": "1"}))
    shutil.rmtree(source / "d")
    volume.send(write(source, {"a": "2", "b": "2", "e/new": "2"}), may_delete=True)
    write(volume.content, {"b": "3"})
    volume.tree.undo(scan(source).digest)
    assert texts(volume.content) == {"a": "1", "b": "3", "d/gone": "1"}
    volume.send(source, may_delete=True)
    assert texts(volume.content) == {"a": "2", "b": "3", "e/new": "2"}


def test_excluded_path_is_neither_sent_nor_deleted(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"a": "1", "d/own/x": "1"}))
    write(source, {"d/own/y": "2"})
    assert not volume.tree.send(scan(source, excluded=["./d/own"]), may_delete=True).has_changes
    assert texts(volume.content) == {"a": "1", "d/own/x": "1"}


def test_file_that_changes_after_the_scan_is_an_error(volume: Volume, source: Path) -> None:
    local = scan(write(source, {"a": "1"}))
    write(source, {"a": "2"})
    with pytest.raises(ConflictError, match="data/a changed while") as error:
        volume.tree.send(local)
    assert "docker compose stop" in error.value.hint
    assert not volume.content.exists()


def test_fetch_merges_back_and_never_loses_a_local_edit(volume: Volume, source: Path) -> None:
    volume.send(write(source, {"user": "1", "service": "1", "both": "1", "gone": "1", "freed": "1"}))
    write(source, {"user": "2", "both": "2"}), (source / "freed").unlink()
    write(volume.content, {"service": "3", "both": "3", "d/new": "3"}), (volume.content / "gone").unlink()
    with pytest.raises(ConflictError, match="data/both"):
        volume.tree.fetch(source)
    kept = Path(volume.tree.fetch(source, prefer="service").replaced_path)
    assert texts(source) == {"user": "2", "service": "3", "both": "3", "d/new": "3", "freed": "1"}
    assert texts(kept) == {"both": "2"}
    assert volume.send(write(source, {"service": "4"})).sent == ("service", "user")


def test_fetch_creates_no_setuid_file(volume: Volume, source: Path) -> None:
    odd_tree(volume.content)
    volume.tree.fetch(source)
    (volume.content / "setuid").chmod(0o755)
    assert described(source) == described(volume.content)


def test_scan_and_survey_find_databases_and_sockets(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(write(volume.content, {**POSTGRES, "x.sqlite": "", "Thumbs.db": ""}))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("run.sock")
    for found in (volume.tree.survey(), scan(volume.content)):
        assert (found.databases, found.sockets) == (("db", "x.sqlite"), ("run.sock",))
