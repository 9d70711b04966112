"""Typed records, read from the state at a level.

*certified* is the default: it is what a node may act upon. *observed* adds what is valid here and not yet certified, for
showing progress to people; *final* is what the spine has ordered. Who holds a placement is the final order's to say at
any level. Records are built when asked for and kept until what they are made of changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, TypeVar

import msgspec

from formation.core.clock import hlc_ms
from formation.core.event import RecordKind
from formation.core.grants import Role
from formation.core.ids import public_key_of_node, trace_id_of
from formation.core.image_tag import KEY_PREFIX, ImageTag, read_tag
from formation.core.spec import (
    AccountRecord,
    ImageRecord,
    NodeRecord,
    Placement,
    ValueRecord,
    VmPhase,
    VmRecord,
    VmSpec,
    VmStatus,
)
from formation.state.cells import Cell
from formation.state.claims import Lease
from formation.state.feed import Level
from formation.state.fold import State
from formation.state.judge import Judged

R = TypeVar("R")
# Records kept built: all of a large cell's VMs; the rest is built again when asked for.
CACHE_COUNT_MAX = 16_384

_LASTING = ("phase", "since_ms", "reason", "generation")
"""What stays true of a VM's status when its holder has let go of it."""


class Observed(Protocol):
    """What is observed and not yet certified, by object."""

    def observed_ops(self, record: RecordKind, object_id: str) -> Sequence[Judged]:
        """Operations about one object."""
        ...

    def observed_ids(self, record: RecordKind) -> Iterable[str]:
        """Objects of a kind that are written about."""
        ...


class View:
    """Reads only; shared by all rooms of a node. Consistent between two awaits."""

    def __init__(self, state: State, observed: Observed) -> None:
        self._state = state
        self._observed = observed
        self._cache: dict[tuple[RecordKind, str], tuple[int, int, object]] = {}
        self._vms: dict[str, VmRecord] = {}
        """All certified ones."""
        self._listed_vms: tuple[VmRecord, ...] | None = None
        """The same by id; None: nobody has asked yet."""
        self._last_holders: dict[str, str] = {}
        """Of deleted VMs that are not gone yet."""

    def vms(self, level: Level = Level.CERTIFIED) -> tuple[VmRecord, ...]:
        """All VMs that are not deleted, by id; certified ones are the same tuple as long as none has changed."""
        if level is Level.FINAL:
            return self._all(RecordKind.VM, level, self._vm)
        certified = self._certified_vms()
        observed = set() if level is Level.CERTIFIED else set(self._observed.observed_ids(RecordKind.VM))
        if not observed:
            return certified
        found = {vm.vm_id: vm for vm in certified if vm.vm_id not in observed}
        for vm_id in observed:
            if (vm := self._one(RecordKind.VM, vm_id, level, self._vm)) is not None:
                found[vm_id] = vm
        return tuple(found[vm_id] for vm_id in sorted(found))

    def _certified_vms(self) -> tuple[VmRecord, ...]:
        """Only what has changed is looked at: any account may have thousands that wait for room, and each look asks for all."""
        changed = self._state.take_changed_vms()
        if self._listed_vms is None:
            changed = self._state.object_ids(RecordKind.VM)
        elif not changed:
            return self._listed_vms
        for vm_id in changed:
            vm = self._one(RecordKind.VM, vm_id, Level.CERTIFIED, self._vm)
            self._last_holders.pop(vm_id, None)
            if vm is None:
                self._vms.pop(vm_id, None)
                if (placement := self.claim(vm_id)) is not None:
                    self._last_holders[vm_id] = placement.node_id
            else:
                self._vms[vm_id] = vm
        self._listed_vms = tuple(self._vms[vm_id] for vm_id in sorted(self._vms))
        return self._listed_vms

    def vm(self, vm_id: str, level: Level = Level.CERTIFIED) -> VmRecord | None:
        """One VM; None when unknown or deleted."""
        return self._one(RecordKind.VM, vm_id, level, self._vm)

    def vm_is_deleted(self, vm_id: str, level: Level = Level.CERTIFIED) -> bool:
        """Whether its end was asked for; stays true until its holder says that nothing is left of it."""
        cell = self._cell(RecordKind.VM, vm_id, level)
        return cell is not None and cell.is_deleted

    def deleted_at(self, node_id: str) -> tuple[str, ...]:
        """Deleted VMs of which this node, their last holder, has not said yet that they are gone."""
        self._certified_vms()
        return tuple(vm_id for vm_id, holder in self._last_holders.items() if holder == node_id)

    def may_write(self, node_id: str) -> bool:
        """Whether a node votes or is admitted, and is not banned."""
        return self._state.may_write(public_key_of_node(node_id))

    def nodes(self, level: Level = Level.CERTIFIED) -> tuple[NodeRecord, ...]:
        """All nodes that described themselves, by id."""
        return self._all(RecordKind.NODE, level, _node)

    def node(self, node_id: str, level: Level = Level.CERTIFIED) -> NodeRecord | None:
        """One node."""
        return self._one(RecordKind.NODE, node_id, level, _node)

    def images(self, level: Level = Level.CERTIFIED) -> tuple[ImageRecord, ...]:
        """All images, by digest."""
        return self._all(RecordKind.IMAGE, level, _image)

    def image(self, digest: str, level: Level = Level.CERTIFIED) -> ImageRecord | None:
        """One image."""
        return self._one(RecordKind.IMAGE, digest, level, _image)

    def accounts(self, level: Level = Level.CERTIFIED) -> tuple[AccountRecord, ...]:
        """All accounts that made themselves known, by id."""
        return self._all(RecordKind.ACCOUNT, level, _account)

    def value(self, account_id: str, key: str, level: Level = Level.CERTIFIED) -> ValueRecord | None:
        """One value of an account."""
        return self._one(RecordKind.VALUE, f"{account_id}/{key}", level, _value)

    def values(self, account_id: str, level: Level = Level.CERTIFIED) -> tuple[ValueRecord, ...]:
        """All values of an account, by key."""
        found = self._all(RecordKind.VALUE, level, _value)
        return tuple(record for record in found if record.account == account_id)

    def values_below(self, prefix: str, level: Level = Level.CERTIFIED) -> tuple[ValueRecord, ...]:
        """Those of all accounts whose key begins so, by account and key. Some milliseconds where there are many values."""
        ids = (each for each in self._ids(RecordKind.VALUE, level) if each.partition("/")[2].startswith(prefix))
        records = (self._one(RecordKind.VALUE, identity, level, _value) for identity in sorted(ids))
        return tuple(record for record in records if record is not None)

    def image_tags(self, level: Level = Level.CERTIFIED) -> tuple[ImageTag, ...]:
        """The tags of all accounts, by account and name."""
        records = self.values_below(KEY_PREFIX, level)
        tags = (read_tag(record.account, record.key, record.value) for record in records)
        return tuple(tag for tag in tags if tag is not None)

    def owner(self, vm_id: str, level: Level = Level.CERTIFIED) -> str | None:
        """AccountId of the VM's owner, deleted or not; None when unknown."""
        cell = self._cell(RecordKind.VM, vm_id, level)
        return None if cell is None else cell.owner or None

    def role(self, vm_id: str, account_id: str) -> Role | None:
        """What an account may do with a VM."""
        if self.owner(vm_id, Level.OBSERVED) == account_id:
            return Role.OWNER
        return self._state.accounts.role_of(vm_id, account_id)

    def grants(self, vm_id: str) -> tuple[tuple[str, Role], ...]:
        """(account, role) of those who are not the owner."""
        return self._state.accounts.grants(vm_id)

    def heir(self, vm_id: str) -> str:
        """The account that the VM is offered to; empty: none."""
        return self._state.accounts.heir_of(vm_id)

    def lease(self, space: str, key: str) -> Lease | None:
        """Who holds a key of a space now, by the spine's time."""
        return self._state.claims.holder(space, key, self._state.time_ms)

    def claim(self, vm_id: str) -> Placement | None:
        """Who holds the placement, or held it last."""
        cell = self._state.final_cell(RecordKind.VM, vm_id)
        return None if cell is None else self._placement(vm_id, cell)

    def trace_id(self, vm_id: str) -> str:
        """Trace of the intent that made the VM, at the widest level; empty when unknown."""
        cell = self._cell(RecordKind.VM, vm_id, Level.OBSERVED)
        return "" if cell is None or cell.made is None else trace_id_of(cell.made[1])

    def _cell(self, kind: RecordKind, object_id: str, level: Level) -> Cell | None:
        if level is Level.FINAL:
            return self._state.final_cell(kind, object_id)
        if level is Level.CERTIFIED:
            return self._state.cell(kind, object_id)
        return self._state.cell(kind, object_id, self._observed.observed_ops(kind, object_id))

    def _all(self, kind: RecordKind, level: Level, build: Callable[[str, Cell], R | None]) -> tuple[R, ...]:
        found = (self._one(kind, object_id, level, build) for object_id in sorted(self._ids(kind, level)))
        return tuple(record for record in found if record is not None)

    def _ids(self, kind: RecordKind, level: Level) -> set[str]:
        ids = self._state.object_ids(kind)
        if level is Level.OBSERVED:
            ids.update(self._observed.observed_ids(kind))
        return ids

    def _one(self, kind: RecordKind, object_id: str, level: Level, build: Callable[[str, Cell], R | None]) -> R | None:
        cell = self._cell(kind, object_id, level)
        if cell is None:
            return None
        lease = self._state.placement(object_id) if kind is RecordKind.VM else None
        made_of = (cell.version, 0 if lease is None else lease.expires_ms)
        cached = self._cache.get((kind, object_id))
        if cached is not None and cached[:2] == made_of:
            return cached[2]  # type: ignore[return-value] # the key holds the kind, hence the type
        record = build(object_id, cell)
        if len(self._cache) >= CACHE_COUNT_MAX:
            self._cache.clear()
        self._cache[kind, object_id] = (*made_of, record)
        return record

    def _placement(self, vm_id: str, cell: Cell) -> Placement | None:
        if cell.placed is None:
            return None
        node_id, why, hlc, height, index = cell.placed
        lease = self._state.placement(vm_id)
        expires_ms = lease.expires_ms if lease is not None and lease.owner == node_id else 0
        return Placement(node_id=node_id, why=why, hlc=hlc, fence=(height, index), expires_ms=expires_ms)

    def _vm(self, vm_id: str, cell: Cell) -> VmRecord | None:
        own = cell.fields.get("")
        if not cell.owner or cell.made is None or cell.is_deleted or own is None:
            return None
        placement = self._placement(vm_id, cell)
        said = None if placement is None else cell.fields.get(placement.node_id)
        status = {"phase": VmPhase.PENDING.value} if said is None else {"phase": VmPhase.PLACING.value} | said.read()
        if placement is not None and said is None:
            status = {"phase": VmPhase.PLACING.value, "since_ms": hlc_ms(placement.hlc)}
        if status["phase"] == VmPhase.STANDBY and placement is not None and not placement.expires_ms:
            # Its holder let go of it for good: it has no place until somebody claims it, nor anything that it had there.
            placement, status = None, {name: status[name] for name in _LASTING if name in status}
        return VmRecord(
            vm_id=vm_id,
            owner=cell.owner,
            trace_id=trace_id_of(cell.made[1]),
            created_ms=hlc_ms(cell.made[0]),
            spec=msgspec.convert(own.read(), VmSpec),
            placement=placement,
            status=msgspec.convert(status, VmStatus),
            labels=() if cell.labels is None else cell.labels.read(),
            descriptions=() if cell.words is None else cell.words.read(),
        )


def _node(node_id: str, cell: Cell) -> NodeRecord | None:
    fields = cell.fields.get("")
    return None if fields is None else msgspec.convert({"node_id": node_id} | fields.read(), NodeRecord)


def _image(digest: str, cell: Cell) -> ImageRecord | None:
    fields = cell.fields.get("")
    if fields is None:
        return None
    built = fields.stamp("built_by")
    known = {
        "digest": digest,
        "built_ms": 0 if built is None else hlc_ms(built[0]),
        "holders": () if cell.holders is None else cell.holders.read(),
    }
    return msgspec.convert(known | fields.read(), ImageRecord)


def _account(account_id: str, cell: Cell) -> AccountRecord | None:
    fields = cell.fields.get("")
    return None if fields is None else msgspec.convert({"account_id": account_id} | fields.read(), AccountRecord)


def _value(object_id: str, cell: Cell) -> ValueRecord | None:
    account, _, key = object_id.partition("/")
    is_present = cell.value is not None and cell.value.is_present
    if not is_present and cell.count is None:
        return None
    return ValueRecord(
        account=account,
        key=key,
        value=cell.value.read() if cell.value is not None and is_present else None,
        count=0 if cell.count is None else cell.count.read(),
        seen=() if cell.value is None else cell.value.dots(),
    )
