"""What it takes to revert the last send, for an update that fails. Only the files that the service has not changed go back."""

from __future__ import annotations

import msgspec

from formation.client.trees.merge import Plan, without
from formation.client.trees.record import Record, is_valid_tree, record_name
from formation.core.trees.entries import ROOT, Entry, Tree, join, outermost, parent_of, tops

# A user who deletes more than this wants the space back.
KEPT_SIZE_MAX_BYTES = 256 * 2**20


class Undo(msgspec.Struct, frozen=True, kw_only=True):
    """The paths that a send has touched, as they were before it."""

    added: frozenset[bytes]
    guest: dict[bytes, Entry]
    """The entries that were removed, replaced, or got other attributes."""
    displaced: frozenset[bytes]
    record: Record

    def source(self, record: Record) -> dict[bytes, Entry]:
        """Return the tree whose merge reverts the send that left this record."""
        return without(record.entries, self.added) | self.guest

    def origins(self, plan: Plan, subpath: bytes) -> dict[bytes, bytes]:
        """Return where the volume keeps each tree that the plan puts back."""
        paths = [path for path in tops(plan.puts) if path in self.guest]
        return {
            path: join((replaced_name if path in self.displaced else previous_name)(subpath), subpath, path) for path in paths
        }

    def reset(self, record: Record, plan: Plan) -> Record:
        """Return the record in which the reverted paths have not been sent."""
        paths, old = {*plan.puts, *plan.removals, *plan.attributes}, self.record
        entries = {path: entry for path, entry in record.entries.items() if path not in paths}
        entries |= {path: entry for path, entry in old.entries.items() if path in paths}
        times_ns = {path: time_ns for path, time_ns in record.guest_times_ns.items() if path not in paths}
        return Record(
            identity=record.identity,
            entries=without(entries, {path for path in entries if parent_of(path) not in entries}),
            guest_times_ns=times_ns | {path: time_ns for path, time_ns in old.guest_times_ns.items() if path in paths},
            abandoned=(record.abandoned - paths) | (old.abandoned & paths),
        )


def undo_of(plan: Plan, guest: Tree, record: Record) -> Undo | None:
    """Return what reverts a plan; None for a first send, or if too much would have to be kept."""
    removed = [path for path in guest if outermost(path, plan.removals) is not None]
    if ROOT not in guest or sum(guest[path].size_bytes for path in removed if path not in plan.displaced) > KEPT_SIZE_MAX_BYTES:
        return None
    paths = {*removed, *plan.puts, *plan.attributes}
    return Undo(
        added=frozenset(plan.puts),
        guest={path: guest[path] for path in (*removed, *plan.attributes)},
        displaced=frozenset(plan.displaced),
        record=Record(
            entries={path: entry for path, entry in record.entries.items() if path in paths},
            guest_times_ns={path: time_ns for path, time_ns in record.guest_times_ns.items() if path in paths},
            abandoned=record.abandoned & paths,
        ),
    )


def decode_undo(data: bytes, record: Record) -> Undo | None:
    """Decode an untrusted `Undo`; None unless it is valid and fits the record."""
    try:
        undo = msgspec.msgpack.decode(data, type=Undo)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return undo if is_valid_tree(undo.source(record)) else None


def undo_name(subpath: bytes) -> bytes:
    """Return the path in the volume of the `Undo`."""
    return record_name(subpath) + b".undo"


def previous_name(subpath: bytes) -> bytes:
    """Return the path in the volume of what the last send has removed."""
    return record_name(subpath) + b".previous"


def replaced_name(subpath: bytes) -> bytes:
    """Return the path in the volume of the service's versions that the last choice in a conflict has displaced."""
    return record_name(subpath) + b".replaced"
