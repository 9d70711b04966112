"""The final-state section that stores backup sets, charges them to their owners, and expires them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from formation.core.codec import NATIVE
from formation.core.model.copies import BackupSet, PointRef, SealedKeys
from formation.core.model.restriction import NODE_ID_LENGTH, is_within
from formation.state.machine.copies.history import inherited_points
from formation.state.machine.copies.retention import DAY_MS, retained
from formation.state.machine.quota import Quotas
from formation.state.machine.volumes.records import Volumes

# Upper bounds of the encoded sizes, without node lists and boxes.
_SET_CHARGE_BYTES = 1024
_POINT_CHARGE_BYTES = 384
_BOX_CHARGE_BYTES = 96
_VOLUME_CHARGE_BYTES = 48
_CONTAINER_CHARGE_BYTES = 256
# Deleted sets that are remembered, for holders that were offline. One that returns even later keeps the objects.
REMOVED_COUNT_MAX = 8192
# A wrong clock opens periods that would displace the oldest ones. For a week after a step, each set keeps this many more.
SPARE_PERIOD_COUNT = 2
DOUBT_MS = 7 * DAY_MS


class BackupSets:
    """All backup sets, by id. A cluster that has none has no items in this section."""

    name = "backup"

    def __init__(self, quotas: Quotas, volumes: Volumes) -> None:
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.pins: list[Callable[[str], Iterable[int]]] = []
        """Other sections that refer to points. Each returns the numbers that it needs of the set with the given id."""
        self.stepped_ms = 0
        """Spine time after its last step; 0 if there was none. `State` stores it in the item `step`."""
        self._quotas, self._volumes = quotas, volumes
        self._sets: dict[str, BackupSet] = {}
        self._borrowers: dict[str, set[str]] = {}
        """Set → the other sets whose head is one of its points."""
        self._removed: dict[str, int] = {}
        """Deleted set → when it was deleted, in consensus time."""
        self._listed: tuple[BackupSet, ...] | None = None

    def get(self, set_id: str) -> BackupSet | None:
        """Return a set, if it exists."""
        return self._sets.get(set_id)

    def is_removed(self, set_id: str) -> bool:
        """Whether the set is known to have expired or been removed."""
        return set_id in self._removed

    def all(self) -> tuple[BackupSet, ...]:
        """Return all sets, sorted by id. The same tuple is returned until one changes."""
        if self._listed is None:
            self._listed = tuple(self._sets[set_id] for set_id in sorted(self._sets))
        return self._listed

    def borrowed(self, backups: BackupSet) -> set[int]:
        """Return the numbers of the set's points that the owner's other VMs, or volumes, would start from."""
        others = (self._sets[set_id] for set_id in self._borrowers.get(backups.set_id, ()))
        numbers = {other.head.number for other in others if other.head is not None and other.owner == backups.owner}
        return numbers.union(*(pin(backups.set_id) for pin in self.pins))

    def users(self, set_id: str) -> set[str]:
        """Return the VMs that would start from a set's points, and the nodes of the detached volumes that would."""
        volumes = (volume.vm_id or volume.node_id for volume in self._volumes.of_set(set_id))
        return {set_id, *self._borrowers.get(set_id, ()), *volumes}

    def void_source(self, point: PointRef, *, owner: str, only_on: tuple[str, ...]) -> str:
        """Return why a VM of this owner and with this restriction may not start from a point, or ""."""
        source = self.get(point.set_id)
        if source is None or source.owner != owner or source.point(point.number) is None:
            return f"the vm's owner has no backup point {point.number} in {point.set_id}"
        if not is_within(only_on, source.only_on):
            return "a vm restored from a restricted vm's backup must be restricted to the same nodes, or to some of them"
        return ""

    def pruned(self, backups: BackupSet, now_ms: int) -> BackupSet:
        """Return the set without the points that its retention rule no longer keeps."""
        pinned = self.borrowed(backups)
        if backups.head is not None and backups.head.set_id == backups.set_id:
            pinned.add(backups.head.number)
        policy = backups.policy
        if self.doubts(now_ms):
            hourly, daily = (count and count + SPARE_PERIOD_COUNT for count in (policy.hourly, policy.daily))
            policy, now_ms = replace(policy, hourly=hourly, daily=daily), 0
        return replace(backups, points=retained(backups.points, policy, pinned=pinned, now_ms=now_ms))

    def doubts(self, now_ms: int) -> bool:
        """Whether spine time has stepped so recently that it may be wrong."""
        return bool(self.stepped_ms) and now_ms < self.stepped_ms + DOUBT_MS

    def follow_step(self, now_ms: int, *, step_ms: int) -> None:
        """Keep a step of spine time from counting as time that has passed."""
        if any(backups.points for backups in self.all()):
            self.stepped_ms = now_ms
        for backups in self.all():
            if backups.deleted_ms:
                self._store(backups.set_id, replace(backups, deleted_ms=max(1, backups.deleted_ms + step_ms)))

    def put(self, backups: BackupSet) -> str:
        """Store a set if its owner's quota allows that; return the void reason, or ""."""
        before = self.get(backups.set_id)
        assert before is None or before.owner == backups.owner
        void = self._quotas.charge(backups.owner, objects=0, size_bytes=charge_of(backups) - charge_of(before))
        if void:
            return f"the backup records do not fit into the owner's share of the cluster's state: {void}"
        self._store(backups.set_id, backups)
        return ""

    def force(self, backups: BackupSet) -> None:
        """Store a set even beyond the quota, after a change that must not fail and whose size is bounded."""
        self._refund(backups.set_id)
        self._quotas.overdraw(backups.owner, size_bytes=charge_of(backups))
        self._store(backups.set_id, backups)

    def _refund(self, set_id: str) -> None:
        if (before := self.get(set_id)) is not None:
            self._quotas.refund(before.owner, objects=0, size_bytes=charge_of(before))

    def _remove(self, set_id: str, now_ms: int) -> None:
        self._refund(set_id)
        self._store(set_id, None)
        self._removed[set_id] = now_ms

    def last_number_before(self, vm_id: str, *, owner: str, name: str) -> int:
        """Return the highest point number of the VMs that a new one replaces, so that a number means one point in a history."""
        volume_ids = {volume.volume_id for volume in self._volumes.of_vm(vm_id)}
        numbers = (
            each.last_number
            for each in self._sets.values()
            if each.former_volumes and each.owner == owner and (each.name == name or volume_ids & each.former_volumes.keys())
        )
        return max(numbers, default=0)

    def expire(self, set_id: str, now_ms: int) -> None:
        """If a deleted VM's time is up, keep only its named, borrowed and inherited points. Delete its set once it is empty."""
        self._expire(set_id, now_ms, self._inherited(now_ms) if self._sets[set_id].former_volumes else set())

    def _inherited(self, now_ms: int) -> set[PointRef]:
        spare_count = SPARE_PERIOD_COUNT if self.doubts(now_ms) else 0
        return inherited_points(self.all(), self._volumes.records.values(), now_ms=now_ms, spare_count=spare_count)

    def _expire(self, set_id: str, now_ms: int, inherited: set[PointRef]) -> None:
        backups = self._sets[set_id]
        if not backups.deleted_ms:
            return
        points = backups.points
        if now_ms >= backups.expires_ms:
            borrowed = self.borrowed(backups)
            points = tuple(
                point
                for point in points
                if point.name or point.number in borrowed or PointRef(set_id, point.number) in inherited
            )
        if not points:
            self._remove(set_id, now_ms)
        elif len(points) < len(backups.points):
            self.force(without_dangling_head(replace(backups, points=points)))

    def sweep(self, now_ms: int) -> None:
        """Expire all sets. Every replica calls this at the same heights."""
        inherited = self._inherited(now_ms)
        for backups in self.all():
            self._expire(backups.set_id, now_ms, inherited)
        if len(self._removed) > REMOVED_COUNT_MAX:
            for set_id in sorted(self._removed, key=lambda each: (self._removed[each], each))[:-REMOVED_COUNT_MAX]:
                del self._removed[set_id]
                self.dirty.add(set_id)

    def ids(self) -> Iterable[str]:
        """Return the ids of all items."""
        return (*self._sets, *self._removed)

    def dump(self, identity: str) -> BackupSet | int | None:
        """Return the item to encode: a set, or the time at which it was deleted."""
        return self.get(identity) or self._removed.get(identity)

    def load(self, identity: str, value: Any) -> None:
        """Load a decoded item. Its charge is loaded with the quotas."""
        if isinstance(value, int):
            self._removed[identity] = value
        else:
            self._store(identity, msgspec.convert(value, BackupSet, builtin_types=NATIVE))

    def _store(self, set_id: str, backups: BackupSet | None) -> None:
        if lender := _lender_of(self._sets.pop(set_id, None)):
            self._borrowers[lender].discard(set_id)
            if not self._borrowers[lender]:
                del self._borrowers[lender]
        if backups is not None:
            self._sets[set_id] = backups
            self._removed.pop(set_id, None)
        if lender := _lender_of(backups):
            self._borrowers.setdefault(lender, set()).add(set_id)
        self._listed = None
        self.dirty.add(set_id)


def without_dangling_head(backups: BackupSet) -> BackupSet:
    """Return the set without its head, if that was one of its own points and is gone."""
    head = backups.head
    is_gone = head is not None and head.set_id == backups.set_id and backups.point(head.number) is None
    return replace(backups, head=None) if is_gone else backups


def charge_of(backups: BackupSet | None) -> int:
    """Return the bytes that a set counts against its owner's quota."""
    if backups is None:
        return 0
    node_count = len(backups.only_on) + len(backups.holders) + sum(len(point.holders) for point in backups.points)
    node_count += sum(map(len, (backups.needed or {}).values()))
    return (
        _SET_CHARGE_BYTES
        + _POINT_CHARGE_BYTES * len(backups.points)
        + (NODE_ID_LENGTH + 2) * node_count
        + sum(len(name.encode()) for name in backups.newest_disks)
        + _VOLUME_CHARGE_BYTES * len(backups.former_volumes or ())
        + sum(_CONTAINER_CHARGE_BYTES + _VOLUME_CHARGE_BYTES * len(each.volumes) for each in backups.containers or ())
        + sum(map(box_charge_of, backups.sealed_keys))
    )


def box_charge_of(sealed: SealedKeys) -> int:
    """Return the stored size of a box."""
    return _BOX_CHARGE_BYTES + len(sealed.box)


def _lender_of(backups: BackupSet | None) -> str:
    return "" if backups is None or backups.head is None or backups.head.set_id == backups.set_id else backups.head.set_id
