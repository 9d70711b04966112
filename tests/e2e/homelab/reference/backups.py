"""Copies a database out of the reference home's newest backup, and opens it with the app's own program on the host."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.e2e.homelab.reference.home import Home

# A database that cannot be opened prints its error instead of the first line.
_READ_WIKI = """
    export USER=ann HOME=/tmp
    exec 2>&1
    fossil sql -R /tmp/copy/wiki.fossil '.mode list' 'PRAGMA integrity_check' \\
        "SELECT substr(tagname, 6) FROM tag JOIN tagxref USING (tagid)
        WHERE tagname GLOB 'wiki-*' AND content('rid:' || rid) NOTNULL"
"""
# The moment of a backup may lie in a transaction, which SQLite then rolls back.
_ROLLED_BACK = "SQLITE_NOTICE(539): recovered"
_READ_FEEDS = """
    export PATH="$PATH:/usr/lib/postgresql/15/bin" PGUSER=postgres
    exec 2>&1
    rm -f /tmp/copy/postmaster.pid
    chown -R postgres /tmp/copy
    chmod 700 /tmp/copy
    gosu postgres pg_ctl start --silent -D /tmp/copy -l /tmp/log -o '-c listen_addresses= -c fsync=off' || tail /tmp/log
    pg_amcheck --install-missing --heapallindexed --database miniflux --database login
    echo ok
    psql -Atc 'SELECT title FROM categories' miniflux
    gosu postgres pg_ctl stop --silent -D /tmp/copy
"""


def pages_in_backup(home: Home, *options: str) -> set[str]:
    return _read(home, f"wiki:{home.appdata}/fossil", home.fossil_root, _READ_WIKI, options)


def categories_in_backup(home: Home, *options: str) -> set[str]:
    return _read(home, f"database:{home.appdata}/postgres", home.postgres_root, _READ_FEEDS, options)


def _read(home: Home, source: str, root: Path, script: str, options: tuple[str, ...]) -> set[str]:
    copy = root / "tmp/copy"
    shutil.rmtree(copy, ignore_errors=True)
    home.server.formation("backup", "cp", source, copy, "--from", "usb", *options)
    output = home.lan.nas.run(script, root=root, check=False)
    verdict, *entries = (line for line in output.splitlines() if not line.startswith(_ROLLED_BACK))
    assert verdict == "ok", f"the backup of {source} is damaged:\n{output[:2000]}"
    return set(entries)
