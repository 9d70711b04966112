"""Recognises a database's files by their names, so that two versions of it are never mixed."""

from __future__ import annotations

import re
from collections.abc import Iterable

from formation.client.trees.entries import Tree, outermost, parent_of, tops

# PostgreSQL; MySQL and MariaDB; MongoDB; LevelDB, RocksDB and Pebble; Badger; LMDB; Lucene; Redis; Prometheus; Kafka.
_MARKER = re.compile(
    rb"PG_VERSION|ibdata1|aria_log_control|WiredTiger|MANIFEST-\d+|KEYREGISTRY|data\.mdb|segments_[0-9a-z]+"
    rb"|.*\.aof\.manifest|chunks_head|recovery-point-offset-checkpoint"
)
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


def journal_owner(path: bytes) -> bytes | None:
    """Return the file whose journal this would be."""
    if not path.endswith(_JOURNAL_SUFFIXES):
        return None
    owner = next(path.removesuffix(suffix) for suffix in _JOURNAL_SUFFIXES if path.endswith(suffix))
    return owner if owner.rpartition(b"/")[2] else None


def find_databases(tree: Tree) -> list[bytes]:
    """Return the directories and files that look like databases."""
    directories = database_directories(tree)
    files = {path for path in tree if path.endswith(_FILE_SUFFIXES) and not path.endswith(b"Thumbs.db")}
    files.update(owner for owner in map(journal_owner, tree) if owner is not None and owner in tree)
    return sorted(
        [*tops(directories), *(path for path in files if tree[path].is_file and outermost(path, directories) is None)]
    )
