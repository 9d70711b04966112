"""Ordered operations on backup sets. Pure.

No single node can take a completed point away from an honest holder or from the owner:

1. Only the runner adds points, under its current fence and with a member's receipt. Only retention and the owner remove them.
2. A node is removed from a point's holders only by itself. A change of the planned holders leaves existing points alone.
3. The state cannot tell a sealed keyring from rubbish, so nodes only add boxes, each within a share of its own. Readers merge
   all boxes that they can open. Only the owner removes boxes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.codec import Verify
from formation.core.event import (
    BackupImported,
    BackupSetRemoved,
    CopiesPlanned,
    DiskReturned,
    GrowthInherited,
    HoldersChosen,
    KeysSealed,
    PointNamed,
    PointRecorded,
    PointRemoved,
    PointsHeld,
    PointsLost,
    PointsNeeded,
    SnapshotSaved,
)
from formation.core.event.copies import NEEDED_COUNT_MAX, BackupEvent, Receipt, box_id, import_set_id, is_receipt_valid
from formation.core.model.copies import IMPORTED_POINT_NAME, NO_COPIES, BackupSet, Point, PointRef, SealedKeys
from formation.core.model.restriction import permits
from formation.core.spec import VmSpec
from formation.core.spec.containers import without_return
from formation.core.spec.legacy import growth_fields, lost_growth
from formation.core.spec.records import SnapshotPoint
from formation.core.spec.service_backups import APP_BACKUP_NAME, ServiceBackups, find_saved_service, naming_service
from formation.releases import Capability
from formation.state.log.block import ValidatedOp
from formation.state.machine.accounts import Accounts
from formation.state.machine.claims import Claims, Lease
from formation.state.machine.copies.containers import with_containers, with_repeated_containers, without_service
from formation.state.machine.copies.sets import BackupSets, box_charge_of, without_dangling_head
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.specs.membership import Membership, app_vm_id_of
from formation.state.machine.specs.vm_changes import read_spec, write_spec
from formation.state.machine.writers import Writers

# As many as snapshots.
NAMED_COUNT_MAX = 16
# Each service of an app VM has that many names and snapshots. Together they keep a set's points below `NUMBER_COUNT_MAX`.
SERVICES_NAMED_COUNT_MAX = 112
# Twice the holders of a new point, so that all can be replaced while the former ones still have it.
POINT_HOLDER_COUNT_MAX = 16
# A node's share lasts for about 25 rotations of the keyring. The total keeps a set well below the size limit of an item.
NODE_BOXES_SIZE_MAX_BYTES = 32 * 1024
BOXES_SIZE_MAX_BYTES = 160 * 1024
# Four times the volumes that an app VM can have at once. Those that left it last are remembered.
FORMER_VOLUME_COUNT_MAX = 96
NOT_THE_RUNNER = "not the holder of the placement under this fence"
NOT_A_HOLDER = "not a holder of this backup set"
KEYS_FULL = "the backup set has no space for more sealed keys until its owner seals them again"


@dataclass(eq=False)
class CopyRules:
    """Applies these operations to the final state. Methods that apply one return the void reason, if any."""

    sets: BackupSets
    objects: ObjectTable
    claims: Claims
    accounts: Accounts
    writers: Writers
    time_ms: Callable[[], int]
    verify: Verify
    has_level: Callable[[str], bool]

    def __post_init__(self) -> None:
        self.on_point: Callable[[PointRef, PointRecorded], None] = lambda _point, _event: None
        """Called with each recorded point."""
        self.on_repeat: Callable[[PointRef, PointRef], None] = lambda _before, _after: None
        """Called when a point is added with the content of another."""
        self.on_return: Callable[[str, DiskReturned], None] = lambda _vm_id, _event: None
        """Called with each report of a restored disk."""

    def apply(self, op: ValidatedOp, event: BackupEvent) -> str:
        """Apply an event of a backup set."""
        if isinstance(event, CopiesPlanned | PointRecorded):
            lease = self._lease(op.object_id)
            if lease is None or (lease.owner, lease.fence) != (op.node_id, event.fence):
                return NOT_THE_RUNNER
        if isinstance(event, CopiesPlanned):
            return self._plan(op, event)
        if isinstance(event, BackupImported):
            return self._import(op, event)
        if isinstance(event, SnapshotSaved):
            return self._save_snapshot(op, event)
        if isinstance(event, DiskReturned):
            return self._end_return(op, event)
        if isinstance(event, GrowthInherited):
            return self._inherit_growth(op, event)
        if (service := self.of_service(op.object_id)) is not None:
            return self._apply_for_service(op, event, service)
        backups = self.sets.get(op.object_id)
        if backups is None:
            return "no such backup set"
        if op.account and op.account != backups.owner:
            return "the backup set belongs to another account"
        match event:
            case PointRecorded():
                return self._record(backups, event, op.node_id)
            case PointsHeld():
                return self._hold(backups, event.numbers, op.node_id)
            case PointsLost():
                return self._lose(backups, event.numbers, op.node_id)
            case PointsNeeded():
                return self._need(backups, event.numbers, op.node_id)
            case HoldersChosen():
                return self._choose(backups, event.holders, op.node_id)
            case KeysSealed():
                return self._seal(backups, event, op)
            case PointNamed():
                return self._name(backups, event)
            case PointRemoved():
                return self._remove_point(backups, event.number)
            case BackupSetRemoved():
                return self._remove(backups, {point.number for point in backups.points})
        raise AssertionError(f"no handler for the backup operation {op.verb}")

    # ── containers ──────────────────────────────────────────────────────────────────────────────────────────────

    def of_service(self, vm_id: str) -> ServiceBackups | None:
        """Return the backups of a present or deleted container; None for any other id."""
        cell = self.objects.find(VM, vm_id)
        if cell is None or cell.is_deleted:
            return None if self.sets.get(vm_id) else find_saved_service(self.sets.all(), vm_id)
        if (backups := self.sets.get(app_vm_id_of(cell))) is None:
            return None
        return ServiceBackups(vm_id=vm_id, name=cell.fields[""].get("name"), backups=backups)

    def stored_point(self, point: PointRef) -> PointRef:
        """Return a point by the id of its set, if a client before version 0.4.0 has named it by that of a container."""
        service = self.of_service(point.set_id)
        return point if service is None else PointRef(service.backups.set_id, point.number)

    def snapshot_numbers(self, set_id: str) -> list[int]:
        """Return the number of the point for each snapshot of an app VM's containers."""
        fields = (cell.fields[""] for _, cell in Membership(self.objects).containers(set_id))
        return [each.saved.number for own in fields if own.get("snapshots") for each in read_spec(own).snapshots if each.saved]

    def returning_numbers(self, set_id: str) -> list[int]:
        """Return the numbers of an app VM's points from which a root or an unnamed volume is yet to be restored."""
        cells = (self.objects.find(VM, set_id), *(cell for _, cell in Membership(self.objects).containers(set_id)))
        fields = (cell.fields.get("") for cell in cells if cell is not None and not cell.is_deleted)
        points = (point for own in fields if own is not None for point in (own.get("returning") or {}).values())
        return [number for source_id, number in points if source_id == set_id]

    def _end_return(self, op: ValidatedOp, event: DiskReturned) -> str:
        cell = self.objects.find(VM, op.object_id)
        if cell is None or not self._is_runner(app_vm_id_of(cell) or op.object_id, op.node_id):
            return NOT_THE_RUNNER
        before = read_spec(cell.fields[""])
        # The owner may have chosen another point since.
        if (before.returning or {}).get(event.name) == event.point:
            write_spec(cell.fields[""], before, without_return(before, event.name), op.stamp)
            self.objects.touch(VM, op.object_id, cell)
        self.on_return(op.object_id, event)
        return ""

    def _save_snapshot(self, op: ValidatedOp, event: SnapshotSaved) -> str:
        cell = self.objects.find(VM, op.object_id)
        backups = self.sets.get(app_vm_id_of(cell))
        if cell is None or backups is None or not self._is_runner(backups.set_id, op.node_id):
            return NOT_THE_RUNNER
        if (point := backups.point(event.number)) is None:
            return f"no backup point {event.number}"
        before = read_spec(cell.fields[""])
        wanted = next((each for each in before.snapshots if each.revision == event.revision and not each.saved), None)
        if wanted is None:
            return "the container's owner does not wait for this snapshot"
        if void := self._void_further_point(backups):
            return void
        saved = SnapshotPoint(number=point.number, taken_ms=self.time_ms(), size_bytes=point.size_bytes)
        snapshots = tuple(replace(each, saved=saved) if each is wanted else each for each in before.snapshots)
        write_spec(cell.fields[""], before, replace(before, snapshots=snapshots), op.stamp)
        self.objects.touch(VM, op.object_id, cell)
        return ""

    def _void_further_point(self, backups: BackupSet) -> str:
        """Return why the services of an app VM cannot keep one more point, or ""."""
        named = {point.number for point in backups.points if naming_service(point.name)}
        if len(named.union(self.snapshot_numbers(backups.set_id))) < SERVICES_NAMED_COUNT_MAX:
            return ""
        return f"the services of {backups.name} have {SERVICES_NAMED_COUNT_MAX} named points and snapshots; remove one first"

    def _apply_for_service(self, op: ValidatedOp, event: BackupEvent, service: ServiceBackups) -> str:
        backups = service.backups
        if op.account != backups.owner:
            return "the backup set belongs to another account"
        match event:
            case KeysSealed():
                return self._seal(backups, event, op)
            case PointNamed() if event.name:
                return self._name(backups, replace(event, name=service.stored_name(event.name)))
            case PointNamed() | PointRemoved():
                point = backups.point(event.number)
                if point is not None and (other := naming_service(point.name)) not in ("", service.name):
                    return f"point {point.number} is a backup of {other}"
                if point is not None and naming_service(point.name) and point.number in self.snapshot_numbers(backups.set_id):
                    # Nothing had changed between the backup and the snapshot.
                    event = PointNamed(number=point.number, name="")
                return self.apply(replace(op, object_id=backups.set_id), event)
            case BackupSetRemoved():
                return self._remove_service(op, service)
        return f"the points of {service.name} are those of all services in {backups.name}"

    def _remove_service(self, op: ValidatedOp, service: ServiceBackups) -> str:
        """Take a service out of its points, and remove those that no other service has."""
        cell = self.objects.find(VM, service.vm_id)
        snapshots = () if cell is None or cell.is_deleted else read_spec(cell.fields[""]).snapshots
        backups = without_service(service, {each.saved.number for each in snapshots if each.saved})
        own = (point.number for point in backups.points if service.in_point(point.number))
        unused = {number for number in own if not any(each.is_in(number) for each in backups.containers or ())}
        if void := self._remove(backups, unused):
            return void
        if (app_vm := self.objects.find(VM, app_vm_id_of(cell))) is not None:
            # The service's next backup needs a new point, even if no disk changes.
            before = read_spec(app_vm.fields[""])
            write_spec(app_vm.fields[""], before, replace(before, revision=before.revision + 1), op.stamp)
            self.objects.touch(VM, backups.set_id, app_vm)
        return ""

    # ── changes of the VM ───────────────────────────────────────────────────────────────────────────────────────

    def follow(self, vm_id: str) -> None:
        """Update a VM's set, if it has one, after a change of the VM's spec or owner."""
        before = self.sets.get(vm_id)
        after = None if before is None else self._of_vm(vm_id)
        if before is None or after is None or after == before:
            return
        if after.owner != before.owner and after.head is not None and after.head.set_id != vm_id:
            # That point stays with the previous owner.
            after = replace(after, head=None)
        self.sets.force(after if after.policy == before.policy else self.sets.pruned(after, self.time_ms()))

    def set_head(self, vm_id: str, head: PointRef | None) -> None:
        """Set the point from which a VM starts. The caller has checked it with `BackupSets.void_source`."""
        if head is not None or self.sets.get(vm_id) is not None:
            backups = self._of_vm(vm_id)
            assert backups is not None
            # An owner who chooses another point wants the volumes that it has.
            added = backups.volumes_added if head == backups.head else dict.fromkeys(backups.volumes_added, 0)
            self.sets.force(replace(backups, head=head, volumes_added=added))

    def _inherit_growth(self, op: ValidatedOp, event: GrowthInherited) -> str:
        cell = self.objects.find(VM, op.object_id)
        if cell is None or cell.is_deleted or not self._is_runner(op.object_id, op.node_id):
            return NOT_THE_RUNNER
        before, backups = read_spec(cell.fields[""]), self.sets.get(op.object_id)
        if backups is None or backups.head is None or backups.head.set_id == op.object_id:
            return "the VM does not start from another VM's point"
        if not (names := lost_growth(before, event.disks)):
            return "the VM has the disks that its owner requested"
        write_spec(cell.fields[""], before, replace(before, **growth_fields(before, names)), op.stamp)
        self.objects.touch(VM, op.object_id, cell)
        return ""

    def follow_detachment(self, vm_id: str, volume_id: str) -> None:
        """Record that the points which a VM has so far belong to the history of a named volume."""
        if (backups := self.sets.get(vm_id)) is not None and self.has_level(Capability.VOLUME_HISTORY.since):
            former = (backups.former_volumes or {}) | {volume_id: backups.last_number}
            newest = sorted(former.items(), key=lambda item: (item[1], item[0]))[-FORMER_VOLUME_COUNT_MAX:]
            self.sets.force(replace(backups, former_volumes=dict(newest)))

    def follow_return(self, vm_id: str, names: Iterable[str], *, revision: int) -> None:
        """Record that a VM's points so far have the data that these volumes have given up, which a failover must not use."""
        if (backups := self.sets.get(vm_id)) is not None:
            self.sets.force(replace(backups, volumes_added=backups.volumes_added | dict.fromkeys(names, revision)))

    def outlive(self, vm_id: str) -> None:
        """Start the time for which a set outlives its deleted VM."""
        if (backups := self.sets.get(vm_id)) is not None:
            head = backups.head if backups.head is not None and backups.head.set_id == vm_id else None
            self.sets.force(replace(backups, head=head, deleted_ms=max(1, self.time_ms())))
            self.sets.expire(vm_id, self.time_ms())

    def _of_vm(self, vm_id: str) -> BackupSet | None:
        """Return a VM's set, or a new one, with the VM's present settings; None if there is no such VM."""
        cell = self.objects.find(VM, vm_id)
        if cell is None or cell.is_deleted or "" not in cell.fields:
            return None
        spec: VmSpec = read_spec(cell.fields[""])
        known = self.sets.get(vm_id)
        added = {v.name: 0 if known is None else known.volumes_added.get(v.name, spec.revision) for v in spec.volumes}
        backups = known or BackupSet(
            set_id=vm_id,
            owner=cell.owner,
            name=spec.name,
            last_number=self.sets.last_number_before(vm_id, owner=cell.owner, name=spec.name),
        )
        policy = spec.copies or NO_COPIES
        return replace(backups, owner=cell.owner, name=spec.name, only_on=spec.only_on, policy=policy, volumes_added=added)

    # ── nodes ───────────────────────────────────────────────────────────────────────────────────────────────────

    def _lease(self, set_id: str) -> Lease | None:
        return self.claims.holder("placement", set_id, self.time_ms())

    def _is_runner(self, set_id: str, node_id: str) -> bool:
        return (lease := self._lease(set_id)) is not None and lease.owner == node_id

    def _is_member(self, node_id: str) -> bool:
        return not node_id.startswith("did:key:") and self.writers.may_hold(node_id)

    def _members(self, node_ids: Iterable[str]) -> tuple[str, ...]:
        return tuple(filter(self._is_member, dict.fromkeys(node_ids)))

    def _plan(self, op: ValidatedOp, event: CopiesPlanned) -> str:
        backups = self._of_vm(op.object_id)
        if backups is None:
            return "no such vm"
        return self._put_with_keys(replace(backups, holders=self._members(event.holders)), event.sealed_keys, op.node_id)

    def _record(self, backups: BackupSet, event: PointRecorded, runner: str) -> str:
        if not backups.sealed_keys:
            return "the set's keys are not sealed to its owner yet"
        receipts = [receipt for receipt in event.receipts if self._is_valid(receipt, backups.set_id, event.root)]
        if not receipts:
            return "no member has signed a receipt for this point"
        holders = self._members(receipt.node_id for receipt in receipts)
        is_verified = any(r.is_verified and r.node_id != runner and permits(backups.only_on, r.node_id) for r in receipts)
        now_ms, newest = self.time_ms(), backups.points[-1] if backups.points else None
        if newest is not None and (newest.root, newest.fence) == (event.root, event.fence):
            # A retry, or the same content at further holders.
            point = replace(self._with_holders(newest, holders), is_verified=newest.is_verified or is_verified)
            points = (*backups.points[:-1], point)
        else:
            point = Point(
                number=backups.last_number + 1,
                fence=event.fence,
                root=event.root,
                taken_ms=min(event.taken_ms, now_ms),
                recorded_ms=now_ms,
                size_bytes=event.size_bytes,
                image=event.image,
                holders=holders,
                runner=runner,
                is_verified=is_verified,
            )
            points = (*backups.points, point)
        head, last_number = PointRef(backups.set_id, point.number), max(point.number, backups.last_number)
        is_new = last_number > backups.last_number
        backups = replace(backups, points=points, head=head, last_number=last_number, newest_disks=event.all_disks)
        if is_new:
            specs = {vm_id: read_spec(cell.fields[""]) for vm_id, cell in Membership(self.objects).containers(backups.set_id)}
            backups = with_containers(backups, specs, event.all_disks)
        void = self.sets.put(self.sets.pruned(backups, now_ms))
        if not void:
            self.on_point(head, event)
        return void

    def _is_valid(self, receipt: Receipt, set_id: str, root: bytes) -> bool:
        return self._is_member(receipt.node_id) and is_receipt_valid(receipt, set_id, root, verify=self.verify)

    def _with_holders(self, point: Point, added: Sequence[str]) -> Point:
        holders = tuple(dict.fromkeys((*point.holders, *added)))
        if len(holders) > POINT_HOLDER_COUNT_MAX:
            holders = self._members(holders)[:POINT_HOLDER_COUNT_MAX]
        return replace(point, holders=holders)

    def _hold(self, backups: BackupSet, numbers: Sequence[int], node_id: str) -> str:
        wanted = set(numbers)
        if not _is_holder(backups, node_id) and not self._is_runner(backups.set_id, node_id):
            return NOT_A_HOLDER
        points = tuple(self._with_holders(point, [node_id]) if point.number in wanted else point for point in backups.points)
        self.sets.force(replace(backups, points=points))
        return ""

    def _lose(self, backups: BackupSet, numbers: Sequence[int], node_id: str) -> str:
        lost = {point.number for point in backups.points if node_id in point.holders}.intersection(numbers)
        if lost:
            points = tuple(
                replace(point, holders=tuple(each for each in point.holders if each != node_id))
                if point.number in lost
                else point
                for point in backups.points
            )
            self.sets.force(replace(backups, points=points))
        return ""

    def _need(self, backups: BackupSet, numbers: tuple[int, ...], node_id: str) -> str:
        users = self.sets.users(backups.set_id)
        if not (backups.needed_by(node_id) or node_id in users or any(self._is_runner(each, node_id) for each in users)):
            return "the node has no disk from this backup set"
        needs = self._needs(backups) | {node_id: tuple(filter(backups.point, numbers))}
        if sum(map(len, needs.values())) > NEEDED_COUNT_MAX:
            return f"at most {NEEDED_COUNT_MAX} points of a set are kept for restores"
        self.sets.force(replace(backups, needed={key: each for key, each in sorted(needs.items()) if each} or UNSET))
        return ""

    def _needs(self, backups: BackupSet) -> dict[str, tuple[int, ...]]:
        return {node_id: backups.needed_by(node_id) for node_id in self._members(sorted(backups.needed or ()))}

    def needed_numbers(self, set_id: str) -> list[int]:
        """Return the numbers of a set's points from which members are still restoring disks."""
        backups = self.sets.get(set_id)
        return [] if backups is None else [number for numbers in self._needs(backups).values() for number in numbers]

    def _choose(self, backups: BackupSet, holders: Sequence[str], node_id: str) -> str:
        if self._lease(backups.set_id) is not None:
            return "the vm's runner chooses the holders"
        if not _is_holder(backups, node_id):
            return NOT_A_HOLDER
        self.sets.force(replace(backups, holders=self._members(holders)))
        return ""

    # ── keys ────────────────────────────────────────────────────────────────────────────────────────────────────

    def _seal(self, backups: BackupSet, event: KeysSealed, op: ValidatedOp) -> str:
        if op.account:
            if event.replaces and self.accounts.key_in_force(op.account) not in {box.recipient for box in event.sealed_keys}:
                return "boxes can only be replaced by one for the account's signing key"
            replaced = set(event.replaces)
            kept = [pair for pair in _boxes(backups) if box_id(pair[0]) not in replaced]
            backups = replace(backups, sealed_keys=tuple(box for box, _ in kept), sealed_by=tuple(by for _, by in kept))
            return self._put_with_keys(backups, event.sealed_keys, "")
        if event.replaces:
            return "only the owner can remove sealed keys"
        if not _is_holder(backups, op.node_id) and not self._is_runner(backups.set_id, op.node_id):
            return NOT_A_HOLDER
        return self._put_with_keys(backups, event.sealed_keys, op.node_id)

    def _put_with_keys(self, backups: BackupSet, boxes: Sequence[SealedKeys], node_id: str) -> str:
        """Store a set with further boxes from a node, or from the owner if `node_id` is empty."""
        new = tuple(box for box in dict.fromkeys(boxes) if box not in backups.sealed_keys)
        if any(box.recipient not in self.accounts.keys_of(backups.owner) for box in new):
            return "the keys are sealed to a key that is not the owner's"
        after = replace(backups, sealed_keys=backups.sealed_keys + new, sealed_by=backups.sealed_by + (node_id,) * len(new))
        # The owner's share is not part of the total, so that nodes cannot use it up.
        own_bytes = sum(box_charge_of(box) for box, by in _boxes(after) if by == node_id)
        nodes_bytes = sum(box_charge_of(box) for box, by in _boxes(after) if by)
        if new and (own_bytes > NODE_BOXES_SIZE_MAX_BYTES or (node_id and nodes_bytes > BOXES_SIZE_MAX_BYTES)):
            return KEYS_FULL
        return self.sets.put(after)

    # ── the owner ───────────────────────────────────────────────────────────────────────────────────────────────

    def _name(self, backups: BackupSet, event: PointNamed) -> str:
        if (named := backups.point(event.number)) is None:
            return f"no backup point {event.number}"
        is_second = bool(named.name and event.name) and named.name != event.name
        others = [point.name for point in backups.points if point.name and (is_second or point is not named)]
        if event.name in others:
            # A client before version 0.4.0 takes and names a point for each service. The first has the whole app.
            is_repeated = backups.containers and APP_BACKUP_NAME.fullmatch(event.name)
            return "" if is_repeated else f"another point is already named {event.name}"
        service, services = naming_service(event.name), list(map(naming_service, others))
        if service and (void := self._void_further_point(backups)):
            return void
        if event.name and services.count(service) >= NAMED_COUNT_MAX:
            return f"a backup set has at most {NAMED_COUNT_MAX} named points; remove one first"
        if is_second:
            # The services of an unchanged app VM may all have been given the same point.
            newest = backups.points[-1]
            return self._repeat(backups, newest if backups.containers and newest.root == named.root else named, event.name)
        points = tuple(replace(point, name=event.name) if point.number == event.number else point for point in backups.points)
        return self.sets.put(replace(backups, points=points))

    def _repeat(self, backups: BackupSet, point: Point, name: str) -> str:
        """Add the newest point again under another name, so that each backup of an unchanged VM can be removed on its own."""
        before, after = PointRef(backups.set_id, point.number), PointRef(backups.set_id, point.number + 1)
        if (backups.head, backups.last_number) != (before, point.number):
            return f"point {point.number} is already named {point.name}"
        points = (*backups.points, replace(point, number=after.number, recorded_ms=self.time_ms(), name=name))
        void = self.sets.put(with_repeated_containers(replace(backups, points=points, head=after, last_number=after.number)))
        if not void:
            self.on_repeat(before, after)
        return void

    def discard(self, ref: PointRef) -> None:
        """Remove a point that was taken for a clone, unless it is in use, or has become a backup or a copy."""
        backups = self.sets.get(ref.set_id)
        if backups is None or backups.deleted_ms or backups.policy.count or len(backups.points) != 1:
            return
        if any(self._is_runner(ref.set_id, node_id) for node_id in backups.needed or ()):
            return
        if (point := backups.point(ref.number)) is not None and not (point.name or point.copy_holders):
            # The clone's node reports the end of its transfer separately, and perhaps later.
            self.sets.force(released := replace(backups, needed=UNSET))
            if self._remove(released, {ref.number}):
                self.sets.force(backups)

    def _remove_point(self, backups: BackupSet, number: int) -> str:
        if backups.point(number) is None:
            return f"no backup point {number}"
        if not backups.deleted_ms and backups.head == PointRef(backups.set_id, number):
            return f"{backups.name} would restart from point {number} after a failure; take a newer one, or remove all points"
        return self._remove(backups, {number})

    def _remove(self, backups: BackupSet, numbers: set[int]) -> str:
        """Remove points. The set of a VM that still exists stays, so that its keys and point numbers remain valid."""
        if needed := numbers.intersection(self.snapshot_numbers(backups.set_id)):
            return f"point {min(needed)} is a service's snapshot; remove that first"
        if needed := numbers.intersection(self.needed_numbers(backups.set_id)):
            return f"a node is still restoring a disk from point {min(needed)}; wait for that, or remove the disk or the node"
        if needed := numbers & self.sets.borrowed(backups):
            return f"another vm or a volume would start from point {min(needed)}; delete that first"
        points = tuple(point for point in backups.points if point.number not in numbers)
        self.sets.force(without_dangling_head(replace(backups, points=points)))
        self.sets.expire(backups.set_id, self.time_ms())
        return ""

    def _import(self, op: ValidatedOp, event: BackupImported) -> str:
        set_id, now_ms, holder = op.object_id, self.time_ms(), event.receipt.node_id
        if set_id != import_set_id(op.account, event.root):
            return "the id of an imported set is derived from its owner and root"
        if not self._is_valid(event.receipt, set_id, event.root):
            return "no member has signed a receipt for this point"
        if not event.sealed_keys:
            return "an import needs keys that are sealed to its owner"
        if (known := self.sets.get(set_id)) is not None:
            # Importing the file again brings back a point that its holders have lost.
            point = self._with_holders(known.points[0], [holder])
            point = replace(point, name=point.name or IMPORTED_POINT_NAME)
            return self._put_with_keys(replace(known, name=event.name, points=(point,)), event.sealed_keys, "")
        point = Point(
            number=1,
            fence=(0, 0),
            root=event.root,
            taken_ms=min(event.taken_ms, now_ms),
            recorded_ms=now_ms,
            size_bytes=event.size_bytes,
            image=event.image,
            holders=(holder,),
            name=IMPORTED_POINT_NAME,
        )
        backups = BackupSet(
            set_id=set_id,
            owner=op.account,
            name=event.name,
            only_on=event.only_on,
            holders=(holder,),
            points=(point,),
            last_number=1,
            deleted_ms=max(1, now_ms),
        )
        return self._put_with_keys(backups, event.sealed_keys, "")


def _is_holder(backups: BackupSet, node_id: str) -> bool:
    return node_id in backups.holders or any(node_id in point.holders for point in backups.points)


def _boxes(backups: BackupSet) -> list[tuple[SealedKeys, str]]:
    return list(zip(backups.sealed_keys, backups.sealed_by, strict=True))
