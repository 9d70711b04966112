"""Imports and exports the whole content of a volume, or of one of its directories, through a guest that has it mounted."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from formation.client.trees.archive import Archive, write_archive
from formation.client.trees.channel import Channel
from formation.client.trees.download import WORK_NAME, download
from formation.client.trees.local import LocalTree, denied_error, scan, size_of
from formation.client.trees.merge import Plan, files_among
from formation.client.trees.reading import is_content, list_tree
from formation.client.trees.staging import Staging, check_not_importing
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.trees.entries import ROOT, Entry, Tree, all_shown, join


@dataclass(frozen=True, slots=True, kw_only=True)
class Transferred:
    """The totals of an import or export."""

    file_count: int
    size_bytes: int
    skipped: tuple[str, ...] = ()
    """Sockets and devices."""
    is_live: bool = False
    """Whether a service could write to the volume during the export."""


def check_source(source: LocalTree) -> None:
    """Raise an error if a directory cannot be imported whole."""
    if not source.exists:
        raise NotFoundError(f"{source.source} does not exist", hint="give a directory, a tar file, or - for standard input")
    if source.unreadable:
        raise denied_error(source.path_of(min(source.unreadable)))
    if source.is_empty:
        raise _empty_error()


def check_replaceable(channel: Channel, subpath: bytes, *, replaces: bool) -> Tree:
    """Return the top level of what the volume has. Raises `ConflictError` if that is data, unless `replaces`."""
    top = list_tree(channel, subpath, enters=lambda path: path == ROOT)
    if not replaces and (len(top) > 1 or any(entry.size_bytes for entry in top.values())):
        example = all_shown(top.keys() - {ROOT})[:1]
        raise ConflictError(
            "the volume already has data" + "".join(f", such as {name}" for name in example),
            hint="delete it with --replace; formation volume export saves it first",
        )
    return top


def import_tree(channel: Channel, subpath: bytes, source: LocalTree | Archive, *, top: Tree, note: bytes) -> Transferred:
    """Replace a tree atomically. Until then the guest starts no service, and keeps `note` for a later attempt.

    Args:
      top: from `check_replaceable`.
    """
    staging, meter = Staging(channel, subpath, import_note=note), channel.meter

    def accepts(name: bytes) -> bool:
        return is_content(join(subpath, name))

    if isinstance(source, Archive):
        meter.begin("importing")
        source.stage(staging, accepts=accepts)
        if len(staging.added) == 1 and not (source.may_be_empty and source.has_root):
            raise _empty_error()
        if not source.has_root and ROOT in top and top[ROOT].is_directory:
            staging.add(ROOT, top[ROOT])
    else:
        meter.begin("importing", source.size_bytes)
        for path in sorted(source.entries):
            if accepts(path.partition(b"/")[0]):
                staging.add(path, source.entries[path], partial(source.blocks, path, meter))
        source.check_unchanged(staging.added, meter)
    added = staging.added
    if subpath:
        staging.commit(puts=added, removals=top)
    else:
        staging.commit(puts=added.keys() - {ROOT}, removals=top.keys() - {ROOT}, attributes={ROOT: added[ROOT]})
    return _totals(added, source.skipped if isinstance(source, Archive) else source.special)


def check_destination(destination: Path) -> None:
    """Raise `ConflictError` unless the path is absent or an empty directory."""
    is_empty = destination.is_dir() and scan(destination, excluded=(WORK_NAME,)).is_empty
    if os.path.lexists(destination) and not is_empty:
        raise ConflictError(f"{destination} already exists, and is not an empty directory", hint="choose another name")


def export_tree(channel: Channel, subpath: bytes, destination: Path | Callable[[bytes], object]) -> Transferred:
    """Copy a tree to a path that passes `check_destination`, or write it as a tar archive."""
    check_not_importing(channel)
    listed = list_tree(channel, subpath)
    tree: dict[bytes, Entry] = {path: listed[path] for path in sorted(listed) if listed[path].is_portable}
    if not tree:
        raise NotFoundError("the volume does not have these files yet", hint="formation up sends them")
    if not isinstance(destination, Path):
        channel.meter.begin("exporting", size_of(tree, tree))
        write_archive(channel, subpath, tree, destination)
    elif not destination.is_dir():
        download(channel, subpath, Plan(puts=tree), destination)
    elif tree[ROOT].is_directory:
        plan = Plan(puts={path: entry for path, entry in tree.items() if path}, attributes={ROOT: tree[ROOT]})
        download(channel, subpath, plan, destination.resolve())
    else:
        raise UsageError(f"cannot export a single file as the directory {destination}", hint="give the file's new name")
    return _totals(tree, listed.keys() - tree.keys())


def _totals(tree: Tree, skipped: Collection[bytes]) -> Transferred:
    return Transferred(file_count=len(files_among(tree, tree)), size_bytes=size_of(tree, tree), skipped=all_shown(skipped))


def _empty_error() -> UsageError:
    return UsageError("the source is empty, so there is nothing to import", hint="check its path, or the Docker volume's name")
