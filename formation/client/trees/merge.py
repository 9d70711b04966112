"""The three-way merge of a *source* tree into a *target* tree, against the *base* that they last had in common. It is pure.

Rules:
1. Files are decided in *units*. A unit is a database's directory, a directory that has become something else on one side, or a
   file with its journals. The target gets the source's whole unit or nothing of it.
2. A unit conflicts if the source has new content in it, and the target has a change of its own.
3. A deletion never conflicts. It is applied only if the target has changed neither the unit nor a database around it.
4. Modes and owners never conflict. Those of another copy of the source, such as a fresh clone, are ignored.

A file whose digest is unknown counts as different, so the caller first fills in those that `Merger.undecided` names.
"""

from __future__ import annotations

import stat
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Literal

from msgspec.structs import replace

from formation.core.trees.databases import database_directories, find_databases, journal_owner
from formation.core.trees.entries import NO_TIME, Entry, Tree, ancestors, has_same_content, outermost, parent_of

Side = Literal["source", "target"]


@dataclass(slots=True, kw_only=True)
class Plan:
    """What turns the target into the result. It is incomplete if there are conflicts."""

    puts: dict[bytes, Entry] = field(default_factory=dict)
    """What to copy from the source, with the mode and owner that it gets. Directories come before their content."""
    removals: set[bytes] = field(default_factory=set)
    """What to remove first, with all that is below it."""
    attributes: dict[bytes, Entry] = field(default_factory=dict)
    """New modes and owners of entries that stay."""
    deletions: set[bytes] = field(default_factory=set)
    """The removals that nothing replaces."""
    displaced: set[bytes] = field(default_factory=set)
    """The removals that lose a conflict."""
    conflicts: set[bytes] = field(default_factory=set)
    overruled: set[bytes] = field(default_factory=set)
    """The source's units and deletions that are not applied because the target is preferred."""

    @property
    def has_changes(self) -> bool:
        """Whether the target changes."""
        return bool(self.puts or self.removals or self.attributes)


class Merger:
    """One merge. The caller may fill in digests of `source` and `target` between the calls.

    Args:
      target: may lack the content of directories that neither other tree has.
      abandoned: paths of the base that the source had already deleted, and the target kept.
      is_same_copy: whether the source is the tree that the base was taken from.
    """

    def __init__(self, source: Tree, base: Tree, target: Tree, *, abandoned: Collection[bytes], is_same_copy: bool) -> None:
        self._source, self._base, self._target = source, base, target
        self._abandoned, self._is_same_copy = abandoned, is_same_copy
        paths = sorted({*source, *base, *target})
        self._wholes = database_directories(source) | set(filter(self._changes_kind, source))
        self._databases = database_directories(paths)
        self._units: dict[bytes, list[bytes]] = defaultdict(list)
        self._in_database: dict[bytes, list[bytes]] = defaultdict(list)
        for path in paths:
            self._units[self._unit_of(path)].append(path)
            if (database := outermost(path, self._databases)) is not None:
                self._in_database[database].append(path)

    def undecided(self) -> list[bytes]:
        """Return the target's files whose digests can change the result."""
        paths = (path for members in self._changed_units().values() for path in members)
        return [path for path in paths if needs_digest(self._target.get(path), self._source.get(path), self._base.get(path))]

    def plan(self, prefer: Side | None) -> Plan:
        """Decide. `prefer` resolves the conflicts."""
        plan, puts, deletions = Plan(), set[bytes](), set[bytes]()
        used = {database for database, members in self._in_database.items() if any(map(self._has_target_changed, members))}
        for unit, members in self._changed_units().items():
            differing = [path for path in members if not has_same_content(self._source.get(path), self._target.get(path))]
            changed = list(filter(self._has_source_changed, differing))
            is_contested = any(map(self._has_target_changed, members))
            if not any(path in self._source for path in changed):
                if not is_contested and outermost(unit, used) is None:
                    (plan.overruled if prefer == "target" else deletions).update(changed)
                continue
            # A journal without its database must not reach another one.
            is_contested |= unit in self._target and unit not in self._source
            if is_contested and prefer != "source":
                (plan.overruled if prefer else plan.conflicts).add(unit)
                continue
            if is_contested:
                # The displaced version is kept whole.
                differing = [path for path in members if path != unit or not self._is_directory_on_both(path)]
                plan.displaced.update(path for path in differing if path in self._target)
            plan.removals.update(path for path in differing if path in self._target)
            puts.update(path for path in differing if path in self._source)
        puts.update([each for path in puts for each in ancestors(path) if each not in self._target])
        if deletions:
            staying = [path for path in self._target if path not in deletions]
            plan.deletions = deletions - {each for path in staying for each in ancestors(path)}
            plan.removals |= plan.deletions
        self._settle_attributes(plan, puts, used)
        return plan

    def _changes_kind(self, path: bytes) -> bool:
        others = (self._base.get(path), self._target.get(path))
        return any(other is not None and other.is_directory != self._source[path].is_directory for other in others)

    def _is_directory_on_both(self, path: bytes) -> bool:
        return all(path in tree and tree[path].is_directory for tree in (self._source, self._target))

    def _unit_of(self, path: bytes) -> bytes:
        if (whole := outermost(path, self._wholes)) is not None:
            return whole
        return self._journal_owner(path) or path

    def _journal_owner(self, path: bytes) -> bytes | None:
        if (owner := journal_owner(path)) is None:
            return None
        trees = (self._source, self._base, self._target)
        is_file = not any(each in tree and tree[each].is_directory for tree in trees for each in (path, owner))
        return owner if is_file and any(owner in tree for tree in trees) else None

    def _changed_units(self) -> dict[bytes, list[bytes]]:
        return {unit: members for unit, members in self._units.items() if any(map(self._has_source_changed, members))}

    def _has_changed(self, tree: Tree, path: bytes) -> bool:
        now, before = tree.get(path), self._base.get(path)
        if has_same_content(now, before):
            return False
        # Merely opening an SQLite database creates an index and an empty journal.
        is_idle = path.endswith(b"-shm") or all(
            each is None or (each.is_file and not each.size_bytes) for each in (now, before)
        )
        return not is_idle or self._journal_owner(path) is None

    def _has_source_changed(self, path: bytes) -> bool:
        return self._has_changed(self._source, path) and (path in self._source or path not in self._abandoned)

    def _has_target_changed(self, path: bytes) -> bool:
        is_own = path in self._abandoned or self._has_changed(self._target, path)
        return is_own and not has_same_content(self._target.get(path), self._source.get(path))

    def _settle_attributes(self, plan: Plan, puts: set[bytes], used: set[bytes]) -> None:
        takes_owners = self._is_same_copy and not self._is_handover()
        for path in sorted(self._source):
            ours, before, theirs = self._source[path], self._base.get(path), self._target.get(path)
            if theirs is None or theirs.kind != ours.kind:
                if path in puts:
                    plan.puts[path] = self._with_inherited_owner(path, plan)
                continue
            mode, owner = ours.mode if path in puts else theirs.mode, theirs.owner
            if before is not None and before.kind == ours.kind and (path in puts or outermost(path, used) is None):
                mode = ours.mode if self._has_new_mode(ours, before) else theirs.mode
                owner = ours.owner if takes_owners and ours.owner != before.owner else owner
            if path in puts:
                plan.puts[path] = replace(ours, mode=mode, uid=owner[0], gid=owner[1])
            elif (mode, owner) != (theirs.mode, theirs.owner):
                plan.attributes[path] = Entry(mode, *owner, modified_ns=NO_TIME)

    def _has_new_mode(self, ours: Entry, before: Entry) -> bool:
        # Git keeps only this bit.
        is_told = self._is_same_copy or not has_same_content(ours, before)
        return ours.kind != stat.S_IFLNK and bool((ours.mode ^ before.mode) & (0o7777 if is_told else stat.S_IXUSR))

    def _is_handover(self) -> bool:
        """Whether everything has a new owner, although the present owners have proven to suit the target."""
        common = [path for path in self._source if path in self._base]
        if len(common) <= 1 or any(self._source[path].owner == self._base[path].owner for path in common):
            return False
        return bool(find_databases(self._target)) or any(map(self._has_target_changed, self._target))

    def _with_inherited_owner(self, path: bytes, plan: Plan) -> Entry:
        """A new entry that belongs to the owner of its directory does so in the target too."""
        ours, parent = self._source[path], parent_of(path)
        if not path or ours.owner != self._source[parent].owner:
            return ours
        result = plan.puts.get(parent) or plan.attributes.get(parent) or self._target[parent]
        return ours if result.owner == ours.owner else replace(ours, uid=result.uid, gid=result.gid)


def needs_digest(entry: Entry | None, *others: Entry | None) -> bool:
    """Whether only its digest can tell a file from one of the others."""
    if entry is None or entry.digest or not entry.size_bytes:
        return False
    return any(other is not None and other.size_bytes == entry.size_bytes for other in others)


def without(tree: Tree, excluded: Collection[bytes]) -> dict[bytes, Entry]:
    """Return a tree without some paths and all that is below them."""
    return {path: entry for path, entry in tree.items() if outermost(path, excluded) is None}


def files_among(tree: Tree, paths: Iterable[bytes]) -> list[bytes]:
    """Return those of the paths that are not directories."""
    return [path for path in paths if not tree[path].is_directory]
