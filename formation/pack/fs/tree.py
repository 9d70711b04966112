"""Writes build entries to a directory tree for `make_erofs`."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path

from formation.core.errors import UsageError
from formation.core.files.os_errors import host_errors
from formation.pack.fs.cpio import CpioEntry


def write_tree(entries: Iterable[CpioEntry], tree: Path) -> None:
    """Write entries, parents first, into a new directory. Blocks.

    Raises:
      UsageError: an entry is below a link or file, so it could land outside the tree.
      HostError: a disk error.
    """
    folders = {""}
    with host_errors("cannot write the image's files", hint="check that the disk is not full"):
        tree.mkdir()
        tree.chmod(0o755)
        for entry in entries:
            parent = entry.name.rpartition("/")[0]
            if parent not in folders:
                raise UsageError(
                    f"/{entry.name}: /{parent} is not a directory in the image", hint="check whether COPY puts a link there"
                )
            _write(entry, tree / entry.name)
            if stat.S_ISDIR(entry.mode):
                folders.add(entry.name)


def _write(entry: CpioEntry, path: Path) -> None:
    if stat.S_ISLNK(entry.mode):
        path.symlink_to(entry.data.decode())
        return
    if stat.S_ISDIR(entry.mode):
        path.mkdir()
    else:
        assert stat.S_ISREG(entry.mode), entry.name
        with path.open("wb") as file:
            file.writelines(entry.chunks())
    if os.geteuid() == 0:
        os.chown(path, entry.owner_id, entry.owner_id)
    # chown clears the setuid and setgid bits, so chmod comes second.
    path.chmod(stat.S_IMODE(entry.mode))
