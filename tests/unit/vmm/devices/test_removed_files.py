"""What becomes of the files that a server has kept during the trial of an update."""

import pytest

from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.devices.folders.removed_files import Action, act
from formation.vmm.sandbox.virtiofsd import trial_path

VM = "abcdefghabcdefgh"


def remove(root, *removals):
    """Do as the server does."""
    act(root, Action.KEEP, vm_id=VM, release=2)
    for number, (origin, text) in enumerate(removals, 9):
        (root / trial_path(VM) / f"files/{number}").write_text(text)
        (root / trial_path(VM) / f"files/{number}.origin").write_text(origin)


def put_back(root):
    for _ in range(2):
        act(root, Action.PUT_BACK, vm_id=VM, release=2)
    assert not (root / trial_path(VM)).exists()
    files = {path: path.read_text() for path in root.rglob("*") if path.is_file() and path.suffix != ".origin"}
    hidden = {text for path, text in files.items() if path.is_relative_to(root / REPLACED)}
    return {str(path.relative_to(root)): text for path, text in files.items() if text not in hidden}, hidden


def test_each_version_of_a_name_survives_and_the_first_gets_its_place(tmp_path):
    (tmp_path / "taken").write_text("present")
    remove(tmp_path, ("a/scan", "first"), ("a/scan", "second"), ("a/scan", "third"), ("taken", "old"), ("taken/x", "below"))
    assert put_back(tmp_path) == ({"a/scan": "first", "taken": "present"}, {"second", "third", "old", "below"})


@pytest.mark.parametrize("origin", ["books.db-wal", "books.db-journal", "../outside", "/outside", "", "a\0b", "a/./b"])
def test_a_journal_or_a_file_without_a_plain_path_stays_hidden(tmp_path, origin):
    (root := tmp_path / "library").mkdir()
    remove(root, (origin, "kept"))
    assert put_back(root) == ({}, {"kept"})
    assert list(tmp_path.iterdir()) == [root]


def test_a_good_update_leaves_no_trace_and_spares_older_kept_versions(tmp_path):
    remove(tmp_path, ("scan", "imported"))
    act(tmp_path, Action.DISCARD, vm_id=VM, release=2)
    assert list(tmp_path.iterdir()) == []
    remove(tmp_path, ("scan", "imported"))
    (tmp_path / REPLACED / "older").write_text("older")
    act(tmp_path, Action.DISCARD, vm_id=VM, release=2)
    assert put_back(tmp_path) == ({}, {"older"})


def test_a_good_update_does_not_discard_the_files_of_a_trial_that_never_ended(tmp_path):
    remove(tmp_path, ("scan", "imported"))
    for action in (Action.KEEP, Action.KEEP, Action.DISCARD):
        act(tmp_path, action, vm_id=VM, release=4)
    assert [path.name for path in tmp_path.iterdir()] == ["scan"]
