"""Recognises a database's files by their names, so that two versions of it are never mixed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Set

from formation.core.trees.entries import Tree, outermost, parent_of, tops

# For each name that marks a database, the names beside it that belong to that database.
_PARTS = {
    # MySQL, MariaDB and MongoDB, whose directories can have any name.
    rb"ibdata1|aria_log_control|WiredTiger": rb".*",
    # PostgreSQL.
    rb"PG_VERSION": rb"base|global|pg_.*|postgresql\..*|postmaster\..*|backup_label|tablespace_map|.*\.signal",
    # LevelDB, RocksDB and Pebble.
    rb"MANIFEST-\d+": rb"CURRENT|IDENTITY|OPTIONS-\d+|marker\..*|\d+\.(log|ldb|sst|blob)",
    # Badger.
    rb"KEYREGISTRY": rb"MANIFEST|DISCARD|\d+\.(sst|vlog|mem)",
    # LMDB.
    rb"data\.mdb": rb"lock\.mdb",
    # Lucene.
    rb"segments_[0-9a-z]+": rb"_[0-9a-z]+[._].*",
    # Redis.
    rb".*\.aof\.manifest": rb".*\.aof\..*",
    # Prometheus.
    rb"chunks_head": rb"wal|wbl|[0-9A-Z]{26}",
    # Kafka.
    rb"recovery-point-offset-checkpoint": rb".*-checkpoint|meta\.properties|\.kafka_cleanshutdown|.*-\d+",
}
_MARKER = re.compile(b"|".join(_PARTS))
# etcd keeps its log beside the directory of this file.
_ETCD = b"member/snap/db"
# SQLite and DuckDB.
_JOURNAL_SUFFIXES = (b"-wal", b"-journal", b"-shm", b".wal")
_FILE_SUFFIXES = (b".sqlite", b".sqlite3", b".db", b".db3", b".duckdb")


def database_directories(paths: Iterable[bytes]) -> set[bytes]:
    """Return the directories whose files together are one database."""
    found = set()
    for path in paths:
        directory, _, name = path.rpartition(b"/")
        if _MARKER.fullmatch(name):
            found.add(directory)
        elif (b"/" + path).endswith(b"/" + _ETCD):
            found.add(parent_of(directory))
    return found


def databases_among(names: Set[bytes]) -> list[set[bytes]]:
    """Return the names in one directory that make up each database of several files. No name is in two of them."""
    markers, marked = set(filter(_MARKER.fullmatch, names)), set[bytes]()
    for marker, parts in _PARTS.items():
        if any(re.fullmatch(marker, name) for name in markers):
            marked.update(name for name in names if re.fullmatch(marker + b"|" + parts, name))
    by_owner: dict[bytes, set[bytes]] = {}
    for name in names - marked:
        if (owner := journal_owner(name)) and owner in names and owner not in marked and not journal_owner(owner):
            by_owner.setdefault(owner, {owner}).add(name)
    return [each for each in (marked, *by_owner.values()) if each]


def journal_owner(path: bytes) -> bytes | None:
    """Return the file whose journal this would be."""
    if not path.endswith(_JOURNAL_SUFFIXES):
        return None
    owner = next(path.removesuffix(suffix) for suffix in _JOURNAL_SUFFIXES if path.endswith(suffix))
    return owner if owner.rpartition(b"/")[2] else None


def with_journals(path: bytes) -> set[bytes]:
    """Return a file, and all that could be its journal."""
    return {path, *(path + suffix for suffix in _JOURNAL_SUFFIXES)}


def find_databases(tree: Tree) -> list[bytes]:
    """Return the directories and files that look like databases."""
    directories = database_directories(tree)
    files = {path for path in tree if path.endswith(_FILE_SUFFIXES) and not path.endswith(b"Thumbs.db")}
    files.update(owner for owner in map(journal_owner, tree) if owner is not None and owner in tree)
    return sorted(
        [*tops(directories), *(path for path in files if tree[path].is_file and outermost(path, directories) is None)]
    )
