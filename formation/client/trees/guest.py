"""Keeps the content of a bind mount in a volume up to date with its local source, without losing what the service wrote."""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.trees.channel import Channel, Connect, connector, open_channel
from formation.client.trees.download import WORK_NAME, download
from formation.client.trees.local import LocalTree, denied_error, scan, size_of
from formation.client.trees.merge import Merger, Plan, Side, files_among, needs_digest, without
from formation.client.trees.progress import Meter, OnProgress
from formation.client.trees.reading import hash_files, is_content, list_tree, read_bytes, stat_path
from formation.client.trees.record import (
    RECORD_SIZE_MAX_BYTES,
    Record,
    encode_record,
    read_record,
    read_stamp,
    record_name,
    stamp_name,
)
from formation.client.trees.staging import Staging, check_not_importing, is_importing
from formation.client.trees.undo import decode_undo, previous_name, replaced_name, undo_name, undo_of
from formation.core.errors import ConflictError, UsageError
from formation.core.trees.databases import find_databases
from formation.core.trees.entries import (
    DEFAULT_DIRECTORY,
    ROOT,
    Entry,
    Tree,
    all_shown,
    ancestors,
    encode_path,
    has_same_content,
    join,
    outermost,
    tops,
)
from formation.core.units import format_names

Prefer = Literal["local", "service"]
# Databases and sockets lie near the top, and the survey goes level by level.
SURVEY_COUNT_MAX = 20_000
_NAMED_COUNT_MAX = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Merge:
    """What a send or a fetch does. Paths are relative to the source, which is `.` itself."""

    source: Path
    is_first: bool = False
    """Whether the receiving side has nothing yet."""
    sent: tuple[str, ...] = ()
    """What is added, replaced, or gets another mode or owner."""
    deleted: tuple[str, ...] = ()
    """Files that one side has deleted, and the other has not changed."""
    conflicts: tuple[str, ...] = ()
    """What both sides have changed. A directory or a database counts as one."""
    replaced: tuple[str, ...] = ()
    """The receiving side's versions that lose a conflict."""
    replaced_path: str = ""
    """Where the receiving side keeps those."""
    size_bytes: int = 0
    has_changes: bool = False
    """Whether the content changes, so that the service must not run meanwhile."""
    is_record_stale: bool = False
    """Whether `send` has anything to write, if only the record."""

    def check(self) -> None:
        """Raise `ConflictError` if there are conflicts."""
        if self.conflicts:
            raise ConflictError(
                f"both you and the service have changed {self.names(self.conflicts)}",
                hint="choose with --prefer local or --prefer service; a database is always taken whole from one side",
            )

    def names(self, paths: Collection[str]) -> str:
        """Name some of the paths as the user knows them."""
        return format_names((str(self.source / path) for path in paths), count_max=_NAMED_COUNT_MAX)


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """What would suffer on a network file system."""

    databases: tuple[str, ...]
    sockets: tuple[str, ...]
    is_complete: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class _Comparison:
    plan: Plan
    record: Record
    local: dict[bytes, Entry]
    guest: dict[bytes, Entry]
    writes_record: bool


class GuestTree:
    """The directory or file at `volume_path/subpath` in a running guest.

    Each method raises `OldRuntimeError` for a guest that was booted before version 0.3.0.
    """

    def __init__(
        self, api: Client, signer: Signer, vm_id: str, volume_path: str, subpath: str, *, connect: Connect | None = None
    ) -> None:
        self._connect = connect or connector(api, signer, vm_id, volume_path)
        self._volume_path, self._subpath = volume_path, encode_path(subpath)

    def compare(self, local: LocalTree, *, prefer: Prefer | None = None, on_progress: OnProgress | None = None) -> Merge:
        """Return what `send` would do. The service may be running."""
        with open_channel(self._connect, Meter(on_progress, "comparing"), may_write=False) as channel:
            return self._summary(local, self._compare(channel, local, prefer))

    def send(
        self,
        local: LocalTree,
        *,
        prefer: Prefer | None = None,
        may_delete: bool = False,
        on_progress: OnProgress | None = None,
        on_edit: Callable[[], None] = lambda: None,
    ) -> Merge:
        """Merge the local tree into the guest's, completely or not at all. A repeated call continues an interrupted one.

        Args:
          on_edit: called before a later send changes any file.

        Raises:
          ConflictError: there are conflicts, or deletions without `may_delete`, or a local file is being written.
        """
        with open_channel(self._connect, Meter(on_progress, "comparing"), may_write=True) as channel:
            comparison = self._compare(channel, local, prefer)
            merge = self._summary(local, comparison)
            merge.check()
            if merge.deleted and not may_delete:
                raise ConflictError(
                    f"you have deleted {merge.names(merge.deleted)}, which the service still has",
                    hint="confirm the deletion, or keep the files with --prefer service",
                )
            if merge.has_changes and not merge.is_first:
                on_edit()
            if comparison is not None and merge.is_record_stale:
                self._send(channel, local, comparison)
            return merge

    def fetch(
        self,
        destination: Path,
        *,
        excluded: Collection[str] = (),
        prefer: Prefer | None = None,
        on_progress: OnProgress | None = None,
    ) -> Merge:
        """Merge the guest's tree into a local one. The service must not be running.

        Local files that lose a conflict move to a new path beside the destination. Files that are missing locally come back.

        Raises:
          ConflictError: there are conflicts.
        """
        local = scan(Path(os.path.realpath(destination)), excluded=(*excluded, WORK_NAME), on_progress=on_progress)
        if local.unreadable:
            raise denied_error(local.path_of(min(local.unreadable)))
        with open_channel(self._connect, Meter(on_progress, "comparing"), may_write=True) as channel:
            check_not_importing(channel)
            record = read_record(channel, self._subpath)
            guest = record.recognise(self._list(channel, local, None), is_guest=True)
            if not guest:
                return Merge(source=destination)
            ours = record.recognise(local.entries, is_guest=False)
            base = {path: entry for path, entry in record.entries.items() if path in ours}
            base |= {ROOT: ours[ROOT]} if local.exists and local.is_empty else {}
            guest |= {each: base[each] for path in local.excluded for each in ancestors(path) if each in base.keys() - guest}
            self._hash_in_guest(
                channel, guest, [path for path in guest if needs_digest(guest[path], base.get(path), ours.get(path))]
            )
            merger = Merger(guest, base, ours, abandoned=(), is_same_copy=True)
            _hash_locally(local, ours, merger.undecided(), channel.meter)
            plan = merger.plan(_side(prefer, source="service"))
            names = (local.source.with_name(f"{local.source.name}.replaced.{number}") for number in count(1))
            kept = next(name for name in names if not os.path.lexists(name))
            merge = _summarise(destination, plan, guest, ours, replaced_path=str(kept))
            merge.check()
            if plan.has_changes:
                local.check_unchanged(plan.removals, channel.meter)
                guest |= download(channel, self._subpath, plan, local.source, kept=kept)
                self._record_fetch(channel, scan(local.source, excluded=excluded, on_progress=on_progress), record, plan, guest)
            return merge

    def undo(self, digest: bytes, *, on_progress: OnProgress | None = None) -> bool:
        """Revert the last send if it was a later one of the tree with this digest, and return whether anything changed.

        What the service has changed since then stays. The next `send` sends the reverted files again.
        """
        with open_channel(self._connect, Meter(on_progress, "reverting"), may_write=True) as channel:
            if is_importing(channel) or read_stamp(channel, self._subpath) != digest:
                return False
            record = read_record(channel, self._subpath)
            if (undo := decode_undo(read_bytes(channel, undo_name(self._subpath), RECORD_SIZE_MAX_BYTES), record)) is None:
                return False
            source = undo.source(record)
            listed = list_tree(channel, self._subpath, enters=lambda path: path in source or path in record.entries)
            guest = record.recognise(listed, is_guest=True)
            merger = Merger(source, record.entries, guest, abandoned=record.abandoned, is_same_copy=True)
            self._hash_in_guest(channel, guest, merger.undecided())
            plan = merger.plan(None)
            files = {record_name(self._subpath): encode_record(undo.reset(record, plan))}
            files |= dict.fromkeys((stamp_name(self._subpath), undo_name(self._subpath)), b"")
            origins = undo.origins(plan, self._subpath)
            staging = Staging(channel, self._subpath)
            staging.commit(removals=plan.removals, attributes=plan.attributes, origins=origins, files=files)
            return plan.has_changes

    def survey(self, *, on_progress: OnProgress | None = None) -> Survey:
        """Look for databases and sockets. The service may be running."""
        with open_channel(self._connect, Meter(on_progress, "inspecting"), may_write=False) as channel:
            tree = list_tree(channel, self._subpath, count_max=SURVEY_COUNT_MAX)
        sockets = all_shown(path for path, entry in tree.items() if entry.kind == stat.S_IFSOCK)
        return Survey(databases=all_shown(find_databases(tree)), sockets=sockets, is_complete=len(tree) < SURVEY_COUNT_MAX)

    def _compare(self, channel: Channel, local: LocalTree, prefer: Prefer | None) -> _Comparison | None:
        """Return None if there is nothing to do."""
        check_not_importing(channel)
        is_first = stat_path(channel, self._subpath) is None
        if not is_first and (not local.exists or read_stamp(channel, self._subpath) == local.digest):
            return None
        if local.is_file and not self._subpath:
            raise UsageError(f"{local.source} is a file, but its volume holds a directory", hint="mount a directory there")
        record = Record() if is_first else read_record(channel, self._subpath)
        base = without(record.entries, local.excluded)
        if local.is_empty and files_among(base, base):
            return None
        ours = record.recognise(self._complete(local, base), is_guest=False)
        guest = record.recognise(self._list(channel, local, ours.keys() | base.keys()), is_guest=True)
        paths = [path for path in ours if needs_digest(ours[path], base.get(path), guest.get(path))]
        _hash_locally(local, ours, paths, channel.meter)
        is_same_copy = record.identity == local.identity
        if self._subpath and not record.identity and list(guest) == [ROOT] and guest[ROOT].is_directory:
            # The guest has only stood in for a source that did not exist.
            base, is_same_copy = dict(guest), True
        merger = Merger(ours, base, guest, abandoned=record.abandoned, is_same_copy=is_same_copy)
        self._hash_in_guest(channel, guest, merger.undecided())
        plan = merger.plan(_side(prefer, source="local"))
        # The service sees the root of a volume, and may need it to be empty.
        writes_record = bool(self._subpath or record.entries or plan.puts or plan.overruled)
        return _Comparison(plan=plan, record=record, local=ours, guest=guest, writes_record=writes_record)

    def _complete(self, local: LocalTree, base: Tree) -> Tree:
        """Return the local entries, with the recorded ones where the scan could not or should not look."""
        if unknown := [path for path in local.unreadable if path not in base]:
            raise denied_error(local.path_of(min(unknown)))
        entries = dict(local.entries) or {ROOT: DEFAULT_DIRECTORY}
        if not self._subpath:
            entries = without(entries, {path for path in entries if not is_content(path)})
        leading = {each for path in local.excluded for each in ancestors(path)}
        for path in sorted(base.keys() - entries.keys()) if leading or local.unreadable else ():
            parent = entries.get(next(ancestors(path)))
            if parent and parent.is_directory and (path in leading or outermost(path, local.unreadable) is not None):
                entries[path] = base[path]
        return entries

    def _list(self, channel: Channel, local: LocalTree, known: Collection[bytes] | None) -> Tree:
        """List the guest's tree, without the content of directories that are not `known`."""
        tree = list_tree(
            channel, self._subpath, enters=lambda path: path not in local.excluded and (known is None or path in known)
        )
        return {
            path: entry
            for path, entry in tree.items()
            if path not in local.excluded and (known is not None or entry.is_portable)
        }

    def _hash_in_guest(self, channel: Channel, tree: dict[bytes, Entry], paths: Collection[bytes]) -> None:
        for path, digest in hash_files(channel, self._subpath, paths):
            tree[path] = replace(tree[path], digest=digest)

    def _summary(self, local: LocalTree, comparison: _Comparison | None) -> Merge:
        if comparison is None:
            return Merge(source=local.source)
        kept = posixpath.join(self._volume_path, os.fsdecode(join(replaced_name(self._subpath), self._subpath)))
        plan, is_stale = comparison.plan, comparison.writes_record
        return _summarise(local.source, plan, comparison.local, comparison.guest, replaced_path=kept, is_record_stale=is_stale)

    def _send(self, channel: Channel, local: LocalTree, comparison: _Comparison) -> None:
        plan, ours, meter = comparison.plan, comparison.local, channel.meter
        if hidden := [
            path for path in plan.puts if path and path not in local.entries and outermost(path, local.unreadable) is not None
        ]:
            raise denied_error(local.path_of(hidden[0]))
        staging = Staging(channel, self._subpath)
        meter.begin("sending", size_of(plan.puts, plan.puts))
        leading = {each for path in tops(plan.puts) for each in ancestors(path)}
        for path, entry in sorted((dict.fromkeys(leading, DEFAULT_DIRECTORY) | plan.puts).items()):
            staging.add(path, entry, partial(local.blocks, path, meter))
        sent = {path: staging.added[path] for path in plan.puts}
        local.check_unchanged(sent.keys() & local.entries.keys(), meter)
        ours |= {path: replace(ours[path], digest=entry.digest) for path, entry in sent.items()}
        _hash_locally(local, ours, [path for path, entry in ours.items() if entry.size_bytes and not entry.digest], meter)
        record = comparison.record.after(ours, comparison.guest | sent, identity=local.identity, removed=plan.removals)
        files = {record_name(self._subpath): encode_record(record), stamp_name(self._subpath): local.digest}
        archives = {replaced_name(self._subpath): plan.displaced} if plan.displaced else {}
        undo = undo_of(plan, comparison.guest, comparison.record)
        # A first send, or one without changes, leaves nothing to revert.
        files[undo_name(self._subpath)] = msgspec.msgpack.encode(undo) if undo and plan.has_changes else b""
        archives[previous_name(self._subpath)] = plan.removals - plan.displaced if undo else set()
        staging.commit(puts=plan.puts, removals=plan.removals, attributes=plan.attributes, archives=archives, files=files)

    def _record_fetch(self, channel: Channel, local: LocalTree, record: Record, plan: Plan, guest: Tree) -> None:
        """Record the files that were fetched as common to both sides, so that they do not look like local edits."""
        entries = without(record.entries, plan.removals)
        for path, entry in local.entries.items():
            if path in plan.puts or (entry.is_directory and has_same_content(entry, guest.get(path))):
                entries[path] = replace(entry, digest=guest[path].digest)
        data = encode_record(record.after(entries, guest, identity=local.identity))
        Staging(channel, self._subpath).commit(files={record_name(self._subpath): data, stamp_name(self._subpath): b""})


def _side(prefer: Prefer | None, *, source: Prefer) -> Side | None:
    return None if prefer is None else "source" if prefer == source else "target"


def _hash_locally(local: LocalTree, tree: dict[bytes, Entry], paths: Collection[bytes], meter: Meter) -> None:
    for path in paths:
        if path in local.entries:
            tree[path] = replace(tree[path], digest=local.hash_file(path, meter))


def _summarise(
    name: Path, plan: Plan, source: Tree, target: Tree, *, replaced_path: str, is_record_stale: bool = False
) -> Merge:
    filled = {next(ancestors(path)) for path in plan.puts if path}
    sent = {*plan.puts, *plan.attributes} - (filled & plan.puts.keys())
    return Merge(
        source=name,
        is_first=not target,
        sent=all_shown(sent),
        deleted=all_shown(files_among(target, plan.deletions)),
        conflicts=all_shown(plan.conflicts),
        replaced=all_shown(tops(plan.displaced)),
        replaced_path=replaced_path if plan.displaced else "",
        size_bytes=size_of(source, plan.puts),
        has_changes=plan.has_changes,
        is_record_stale=is_record_stale,
    )
