"""The cluster's feature level: the release whose events and rules all replicas apply. Part of the final state. Pure.

A node that skipped an unknown event, or applied an older rule, would diverge and stop at the next checkpoint. Each event
therefore declares the release that it needs (`Event.needed_release`), and each changed rule asks `Features.has`.

1. `level.raised`, or any other event of a newer release, records that release as the level. It is void unless a quorum of
   voters advertises the release, and no member advertises an older one. A member that never started blocks nothing.
2. The level never falls, whatever a member advertises afterwards. A recovered cluster inherits it.
3. `level.raised` can disregard voters that are to be removed, and the nodes that they admitted, so that none of them gates its
   own removal. The other voters must be a quorum. Disregarded nodes that really are older stop until they are upgraded.
4. Release 0.2.0 recorded no level. Until one is recorded, its rules apply whenever no member advertises an older version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from formation.core.event import Event, RecordKind
from formation.core.event.voters import LEVEL_OBJECT_ID, LevelRaised
from formation.core.ids import node_id_of
from formation.releases import release_of
from formation.state.consensus.membership import CommitteeState
from formation.state.machine.object_table import ObjectTable
from formation.state.machine.writers import Writers

RECORDED_LEVELS = ("0.3.0", "0.4.0", "0.5.0")
"""The releases that added an event or changed a replicated rule, and that clusters record, oldest first."""
FIRST_RECORDED_LEVEL, NEWEST_LEVEL = RECORDED_LEVELS[0], RECORDED_LEVELS[-1]
UNRECORDED_LEVEL = "0.2.0"
FIRST_LEVEL = "0.1.0"
UPGRADE_HINT = "upgrade those nodes (formation node list shows versions), or remove them with formation voter"
# Node names that fit in one line of an error.
_NAMED_COUNT_MAX = 5


class Advertised(NamedTuple):
    """What a node last published about itself."""

    name: str
    release: tuple[int, ...]


class Features:
    """Final-state section with the one id `level`. Methods that apply an event return a void reason, or ""."""

    name = "features"

    def __init__(self, objects: ObjectTable, writers: Writers, committee: CommitteeState) -> None:
        self._objects, self._writers, self._committee = objects, writers, committee
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.recorded = ""
        """Empty until a level is recorded."""

    @property
    def level(self) -> str:
        """The release whose rules apply now."""
        return self.recorded or (FIRST_LEVEL if self.older_than(UNRECORDED_LEVEL) else UNRECORDED_LEVEL)

    def has(self, level: str) -> bool:
        """Whether the rules of this release apply."""
        if not self.recorded and release_of(level) > release_of(UNRECORDED_LEVEL):
            return False
        return release_of(self.level) >= release_of(level)

    def advertised(self, public_key: bytes) -> Advertised | None:
        """Return a node's name and release; None if it has never advertised itself."""
        cell = self._objects.find(RecordKind.NODE.value, node_id_of(public_key))
        own = None if cell is None else cell.fields.get("")
        if own is None:
            return None
        record = own.read()
        return Advertised(record["name"], release_of(record["version"]))

    def older_than(self, level: str) -> dict[bytes, str]:
        """Return the keys and names of the members that advertise an older release, whether or not they are online."""
        members = filter(self._writers.may_write, {*self._committee.committee.voters, *self._writers.admitted})
        older = {}
        for key in members:
            node = self.advertised(key)
            if node and node.release < release_of(level):
                older[key] = node.name
        return older

    def void_raise(self, level: str, *, without: Collection[bytes] = ()) -> str:
        """Return why the level cannot rise to this release now, if the voters `without` are disregarded."""
        committee, older = self._committee.committee, self.older_than(level)
        leaving = {node_id_of(key) for key in without if key in committee.index_of}

        def is_leaving(key: bytes) -> bool:
            return (node_id_of(key) if key in committee.index_of else self._writers.admitted[key]) in leaving

        if names := [name for key, name in older.items() if not is_leaving(key)]:
            return needs_version("the feature level", level, names)
        ready = [
            key for key in committee.voters if self._writers.may_vote(key) and not is_leaving(key) and self.advertised(key)
        ]
        return "" if len(ready) >= committee.quorum_size else f"no quorum of voters advertises version {level}"

    def require(self, event: Event, object_id: str) -> str:
        """Raise the level to what an event needs, if it is lower."""
        level, without = (event.level, event.without) if isinstance(event, LevelRaised) else (event.needed_release, ())
        if isinstance(event, LevelRaised) and (object_id != LEVEL_OBJECT_ID or release_of(level) < release_of(event.since)):
            return f"a feature level has the object id {LEVEL_OBJECT_ID!r}, and is a release from {event.since} on"
        if level == UNRECORDED_LEVEL or self.has(level):
            return ""
        if void := self.void_raise(level, without=without):
            return void
        self.record(level)
        return ""

    def record(self, level: str) -> None:
        """Set the level, unless it is higher already."""
        self.recorded = ".".join(map(str, max(release_of(level), release_of(self.recorded))))
        self.dirty.add(LEVEL_OBJECT_ID)

    def dump(self, _identity: str) -> str | None:
        """Return the item's value; None if it does not exist."""
        return self.recorded or None

    def load(self, _identity: str, value: str) -> None:
        """Load a value produced by `dump`."""
        self.recorded = value


def needs_version(what: str, level: str, older: Iterable[str]) -> str:
    """Say which members `what` waits for."""
    return f"{what} needs version {level} on all nodes; older: {describe_names(older)}"


def describe_names(names: Iterable[str]) -> str:
    """List the first few node names in alphabetical order, for an error."""
    ordered = sorted(names)
    return ", ".join(ordered[:_NAMED_COUNT_MAX]) + (" and more" if len(ordered) > _NAMED_COUNT_MAX else "")
