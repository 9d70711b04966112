"""Finds the databases in a library among the files that the app has open for writing.

That needs no walk through the library, and leaves the databases of other apps alone.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from itertools import islice

from formation.core.trees.databases import database_directories, databases_among, journal_owner, with_journals
from formation.core.trees.entries import ancestors, join

# PostgreSQL's files are two levels below its directory.
LEVEL_COUNT_MAX = 3
# A directory of media may be far larger than that of a database.
LISTED_COUNT_MAX = 10_000
# The offset and the bytes that mark the files of SQLite, DuckDB, bbolt and LMDB.
_SIGNATURES = ((0, b"SQLite format 3\0"), (8, b"DUCK"), (16, b"\xed\xda\x0c\xed"), (16, b"\xde\xc0\xef\xbe"))
_HEADER_SIZE_BYTES = 32


def find_databases(root: bytes, opened: Iterable[bytes]) -> set[bytes]:
    """Return the paths that make up the databases to which these files belong."""

    @cache
    def members_in(directory: bytes) -> set[bytes]:
        with suppress(OSError), os.scandir(join(root, directory)) as entries:
            groups = databases_among({entry.name for entry in islice(entries, LISTED_COUNT_MAX)})
            return {join(directory, name) for group in groups if database_directories(group) for name in group}
        return set()

    paths = set()
    for path in opened:
        above = list(islice(ancestors(path), LEVEL_COUNT_MAX))
        directory = next((one for one, child in zip(above, (path, *above), strict=False) if child in members_in(one)), None)
        owner = journal_owner(path) or path
        if directory is not None:
            paths |= {directory} if directory else members_in(directory)
        elif _has_signature(join(root, owner)):
            paths |= with_journals(owner)
    return paths


def _has_signature(path: bytes) -> bool:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        header = os.pread(fd, _HEADER_SIZE_BYTES, 0)
    except OSError:
        return False
    finally:
        os.close(fd)
    return any(header.startswith(signature, offset) for offset, signature in _SIGNATURES)
