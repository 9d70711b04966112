"""Which paths a restore takes from a backup."""

import os

import pytest

from formation.node.features.backups.folders.changes import Comparison, entries_below
from tests.unit.node.features.backups.folders.home import write


def tree(root, text):
    """A name with `!` has other content."""
    root.mkdir()
    for word in text.split():
        write(root, {word.rstrip("!"): word.encode()})
        os.utime(root / word.rstrip("!"), (1, 1))
    return root


def compare(backup, folder, **options):
    comparison = Comparison(folder, **options)
    for entry in entries_below(backup):
        comparison.add(entry)
    return comparison.finish()


@pytest.mark.parametrize(
    ("saved", "present", "missing", "withheld", "overwritten"),
    [
        ("a b d/e d/f", "a b! new", "d", "", "b d"),
        ("d/e f", "d f/g", "", "d f", "d f"),
        ("x.db x.db-wal", "x.db!", "", "", "x.db x.db-wal"),
        ("x.db x.db-wal", "x.db x.db-wal", "", "", ""),
        ("x.db", "x.db x.db-wal", "", "", "x.db x.db-wal"),
        ("x.db", "x.db-wal", "", "x.db", "x.db x.db-wal"),
        ("x.db-wal", "x.db", "", "", ""),
        ("x.db x.db-wal", "", "x.db x.db-wal", "", "x.db x.db-wal"),
        ("pg/PG_VERSION pg/base/1 z", "pg/PG_VERSION pg/base/2", "z", "pg/base/1", "pg/PG_VERSION pg/base z"),
        ("PG_VERSION base/1", "PG_VERSION", "base", "", "base"),
        ("PG_VERSION base/1 base/2", "base/1!", "", "PG_VERSION base/2", "PG_VERSION base"),
        ("data.mdb photos/a", "data.mdb! photos/new", "photos/a", "", "data.mdb photos/a"),
        ("trip/a trip-journal/b", "trip/a!", "trip-journal", "", "trip/a trip-journal"),
        ("my-journal", "my-journal!", "", "", "my-journal"),
        (".formation-replaced/a", "", "", "", ""),
    ],
)
def test_only_overwriting_replaces_files_and_no_database_is_mixed(tmp_path, saved, present, missing, withheld, overwritten):
    backup, folder = tree(tmp_path / "backup", saved), tree(tmp_path / "folder", present)
    default, overwriting = compare(backup, folder, overwrites=False), compare(backup, folder, overwrites=True)
    assert (set(default.wanted), set(default.withheld)) == (set(missing.split()), set(withheld.split()))
    assert (set(overwriting.wanted), overwriting.withheld) == (set(overwritten.split()), ())


def test_a_replaced_database_counts_with_all_its_files(tmp_path):
    backup, folder = tree(tmp_path / "backup", "ibdata1 shop/a"), tree(tmp_path / "folder", "ibdata1! shop/a shop/new")
    changes = compare(backup, folder, overwrites=True)
    assert (changes.changed_count, changes.size_bytes) == (3, len("ibdata1") + len("shop/a"))


def test_a_damaged_database_replaces_nothing(tmp_path):
    backup, folder = tree(tmp_path / "backup", "PG_VERSION base/1 a"), tree(tmp_path / "folder", "PG_VERSION base/2 a!")
    assert compare(backup, folder, overwrites=True, lost=["base/2"]).wanted == ("a",)


def test_the_hard_links_of_a_film_need_its_space_once(tmp_path):
    backup = tree(tmp_path / "backup", "download")
    os.truncate(backup / "download", 1 << 30)
    (backup / "film").hardlink_to(backup / "download")
    changes = compare(backup, tree(tmp_path / "folder", ""), overwrites=False)
    assert (changes.missing_count, changes.size_bytes) == (2, 1 << 30)
