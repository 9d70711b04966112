"""Which paths a restore takes from a backup."""

import os

import pytest

from formation.node.backups.folders.changes import Changes, entries_below
from tests.unit.node.backups.folders.home import write


def tree(root, text):
    """A name with `!` has other content."""
    root.mkdir()
    for word in text.split():
        write(root, {word.rstrip("!"): word.encode()})
        os.utime(root / word.rstrip("!"), (1, 1))
    return root


@pytest.mark.parametrize(
    ("saved", "present", "missing", "overwritten"),
    [
        ("a b d/e d/f", "a b! new", {"d"}, {"b", "d"}),
        ("d/e f", "d f/g", set(), {"d", "f"}),
        ("x.db x.db-wal", "x.db!", set(), {"x.db", "x.db-wal"}),
        ("x.db", "x.db x.db-wal", set(), {"x.db", "x.db-wal"}),
        ("x.db", "x.db-wal", set(), {"x.db", "x.db-wal"}),
        ("x.db x.db-wal", "", {"x.db", "x.db-wal"}, {"x.db", "x.db-wal"}),
        ("pg/PG_VERSION pg/base/1 z", "pg/PG_VERSION pg/base/2", {"z"}, {"pg", "z"}),
        ("PG_VERSION base/1", "PG_VERSION", set(), {""}),
        ("trip/a trip-journal/b", "trip/a", {"trip-journal"}, {"trip-journal"}),
        (".formation-replaced/a", "", set(), set()),
    ],
)
def test_only_overwriting_replaces_files_and_no_database_is_mixed(tmp_path, saved, present, missing, overwritten):
    backup, folder = tree(tmp_path / "backup", saved), tree(tmp_path / "folder", present)
    for overwrites, expected in ((False, missing), (True, overwritten)):
        changes = Changes(folder, overwrites=overwrites)
        for entry in entries_below(backup):
            changes.add(entry)
        assert changes.wanted == expected


def test_the_hard_links_of_a_film_need_its_space_once(tmp_path):
    backup, changes = tree(tmp_path / "backup", "download"), Changes(tree(tmp_path / "folder", ""), overwrites=False)
    os.truncate(backup / "download", 1 << 30)
    (backup / "film").hardlink_to(backup / "download")
    for entry in entries_below(backup):
        changes.add(entry)
    assert (changes.missing_count, changes.size_bytes) == (2, 1 << 30)
