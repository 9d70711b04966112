"""Typed, read-only access to the state at a given level.

*Certified* is the default, and is safe to act on. *Observed* adds locally valid, uncertified operations, for progress display.
*Final* includes only what the spine has ordered. Placements always come from the final state. Records are built on demand and
cached until their source changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol, TypeVar

import msgspec

from formation.core.app import AppRecord
from formation.core.clock import hlc_ms
from formation.core.errors import ConflictError
from formation.core.event import Event, RecordKind
from formation.core.event.apps import AppEvent
from formation.core.event.jobs import JOB_WRITER
from formation.core.event.pins import Pin
from formation.core.event.sharing import SHARING_WRITER
from formation.core.event.voters import LevelRaised
from formation.core.grants import Role
from formation.core.ids import node_id_of, public_key_of_node, trace_id_of
from formation.core.model.copies import BackupSet, CopyPolicy, Point
from formation.core.model.images.tag import KEY_PREFIX, LIST_KEY_PREFIX, ImageTag, read_tag
from formation.core.model.sharing import NO_SHARING, Sharing
from formation.core.model.trial_period import check_no_period_awaited, describe_older
from formation.core.model.volume import VolumeRecord
from formation.core.model.workload.workflow import Workflow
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
from formation.core.spec.image_variants import with_architectures
from formation.core.spec.service_backups import ServiceBackups, saved_snapshots
from formation.releases import release_of
from formation.state.app_records.cache import AppRecords
from formation.state.change_feed import Level
from formation.state.crdt import Fields, follows
from formation.state.log.block import ValidatedOp
from formation.state.machine.apply import State
from formation.state.machine.claims import Lease
from formation.state.machine.cluster.features import UNRECORDED_LEVEL, UPGRADE_HINT, needs_version
from formation.state.machine.cluster.invitations import Invitation
from formation.state.machine.jobs import read_job
from formation.state.machine.objects import ObjectState
from formation.state.machine.placement_rules import pin_of, ready_status
from formation.state.machine.specs.copy_policies import stored_policies
from formation.state.machine.specs.membership import container_ids_of

R = TypeVar("R")
# Cached records: enough for all VMs of a large cluster.
CACHE_COUNT_MAX = 16_384
# Decoding base58 takes longer than listing a node.
_key_of = lru_cache(maxsize=CACHE_COUNT_MAX)(public_key_of_node)

_LASTING = ("phase", "since_ms", "reason", "generation")
"""Status fields that stay valid after the lease holder releases the VM."""


class Observed(Protocol):
    """Access to observed operations that are not certified yet."""

    def observed_ops(self, record: RecordKind, object_id: str) -> Sequence[ValidatedOp]:
        """Return the operations on one object."""

    def observed_ids(self, record: RecordKind) -> Iterable[str]:
        """Return the objects of this kind that have such operations."""


class View:
    """The read interface shared by all of a node's services. Consistent between two awaits."""

    def __init__(self, state: State, observed: Observed) -> None:
        self._state = state
        self._observed = observed
        self._apps = AppRecords(state.apps)
        self._cache: dict[tuple[RecordKind, str], tuple[int, int, object]] = {}
        self._sharing: dict[str, tuple[int, Sharing]] = {}
        """Node id → (version of its record, its sharing policy)."""
        self._vms: dict[str, VmRecord] = {}
        """All certified VMs, by id."""
        self._listed_vms: tuple[VmRecord, ...] | None = None
        """The same, sorted by id; None until first requested."""
        self._last_holders: dict[str, str] = {}
        """Deleted VM → its last lease holder, until that node reports the VM gone."""

    def vms(self, level: Level = Level.CERTIFIED) -> tuple[VmRecord, ...]:
        """Return all undeleted VMs, sorted by id. At the certified level, the same tuple is returned until one changes."""
        if level is Level.FINAL:
            return tuple(filter(None, (self.vm(vm_id, level) for vm_id in sorted(self._ids(RecordKind.VM, level)))))
        certified = self._certified_vms()
        observed = set() if level is Level.CERTIFIED else self.with_containers(self._observed.observed_ids(RecordKind.VM))
        if not observed:
            return certified
        found = {vm.vm_id: vm for vm in certified if vm.vm_id not in observed}
        for vm_id in observed:
            if (vm := self.vm(vm_id, level)) is not None:
                found[vm_id] = vm
        return tuple(found[vm_id] for vm_id in sorted(found))

    def _certified_vms(self) -> tuple[VmRecord, ...]:
        """Rebuild only changed VMs: an account may have thousands pending, and every reconciliation lists them all."""
        changed = self._state.take_changed_vms()
        if self._listed_vms is None:
            changed = self._state.object_ids(RecordKind.VM)
        elif not changed:
            return self._listed_vms
        for vm_id in self.with_containers(changed):
            vm = self.vm(vm_id)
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
        """Return a VM; None if it is unknown or deleted."""
        record = self._one(RecordKind.VM, vm_id, level, self._vm)
        if record is None or not record.spec.runs_in:
            return record
        return _within(record, self._one(RecordKind.VM, record.spec.runs_in_id or "", level, self._vm))

    def with_containers(self, vm_ids: Iterable[str]) -> set[str]:
        """Return these ids and those of their containers, whose records change with their app VM's."""
        return {each for vm_id in vm_ids for each in (vm_id, *container_ids_of(self._state.final_cell(RecordKind.VM, vm_id)))}

    def translated(self, event: Event, object_id: str, account: str) -> Event:
        """Return an account's event as the state machine would read it now. Raises `FormationError`."""
        return self._state.translation.of_event(event, object_id, account)

    def parts_of(self, event: Event, object_id: str) -> dict[str, Event]:
        """Return what an account's event asks of each object, by id. Raises `FormationError` if it would be void.

        An event for a container may be meant for its app VM, or for both.
        """
        forwarding = self._state.forwarding
        if not (app_vm_id := forwarding.app_vm_id(object_id)):
            return {object_id: event}
        outer, inner = forwarding.divide(event, object_id)
        return {vm_id: part for vm_id, part in ((object_id, inner), (app_vm_id, outer)) if part is not None}

    def vm_is_deleted(self, vm_id: str, level: Level = Level.CERTIFIED) -> bool:
        """Whether the VM is deleted. Stays true until its lease holder reports it gone."""
        cell = self._cell(RecordKind.VM, vm_id, level)
        return cell is not None and cell.is_deleted

    def pin(self, vm_id: str) -> Pin:
        """Return the pin of a VM's placement from the final state."""
        cell = self._cell(RecordKind.VM, vm_id, Level.FINAL)
        return Pin.NONE if cell is None else pin_of(cell)

    def has_run(self, vm_id: str) -> bool:
        """Whether a VM's guest has been ready. Earlier placements count only for a VM with dependencies."""
        cell = self._cell(RecordKind.VM, vm_id, Level.OBSERVED)
        return cell is not None and ready_status(cell) is not None

    def deleted_at(self, node_id: str) -> tuple[str, ...]:
        """Return the deleted VMs that this node held last and has not yet reported gone."""
        self._certified_vms()
        return tuple(vm_id for vm_id, holder in self._last_holders.items() if holder == node_id)

    def may_write(self, node_id: str) -> bool:
        """Whether a node is a voter or admitted, and not banned."""
        return self._state.may_write(public_key_of_node(node_id))

    def has_level(self, level: str) -> bool:
        """Whether the cluster's feature level has reached this release, in the final state."""
        return self._state.features.has(level)

    def proven_level(self) -> str:
        """Return a release that every working member runs, whatever it advertises; empty if the state proves none."""
        state = self._state
        # Version 0.1.0 cannot follow a cluster that has these.
        return state.features.recorded or (UNRECORDED_LEVEL if state.addresses.range or state.invitations.issued else "")

    def check_known(self, kind: type[Event] | Event) -> None:
        """Raise `ConflictError`, which names the older members, if some member would not understand such an event."""
        since = kind.needed_release if isinstance(kind, Event) else kind.since
        needed = release_of(since)
        # The state machine alone decides on a new level, because that event can disregard members.
        if kind is LevelRaised or needed <= release_of(self.proven_level()):
            return
        if older := [node for node in self.nodes() if release_of(node.version) < needed and self.may_write(node.node_id)]:
            check_no_period_awaited(kind.verb, since, (node.version for node in older))
            names = (describe_older(node.name, node.version) for node in older)
            raise ConflictError(needs_version(kind.verb, since, names), hint=UPGRADE_HINT)

    def nodes(self, level: Level = Level.CERTIFIED) -> tuple[NodeRecord, ...]:
        """Return the advertised voters and admitted nodes, sorted by id."""
        return tuple(node for node in self.known_nodes(level) if self._state.is_member(_key_of(node.node_id)))

    def known_nodes(self, level: Level = Level.CERTIFIED) -> tuple[NodeRecord, ...]:
        """Like `nodes`, but including former members."""
        return self._all(RecordKind.NODE, level, _node)

    def node(self, node_id: str, level: Level = Level.CERTIFIED) -> NodeRecord | None:
        """Return a node's record."""
        return self._one(RecordKind.NODE, node_id, level, _node)

    def sharing(self, node_id: str, level: Level = Level.CERTIFIED) -> Sharing:
        """Return the sharing policy that a node has published; by default, everything is allowed."""
        cell = self._cell(RecordKind.NODE, node_id, level)
        fields = None if cell is None else cell.fields.get(SHARING_WRITER)
        if cell is None or fields is None:
            return NO_SHARING
        if self._sharing.get(node_id, (None,))[0] != cell.version:
            self._sharing[node_id] = cell.version, msgspec.convert(fields.read()["sharing"], Sharing)
        return self._sharing[node_id][1]

    def images(self, level: Level = Level.CERTIFIED) -> tuple[ImageRecord, ...]:
        """Return all images, sorted by digest."""
        return self._all(RecordKind.IMAGE, level, _image)

    def image(self, digest: str, level: Level = Level.CERTIFIED) -> ImageRecord | None:
        """Return an image's record."""
        return self._one(RecordKind.IMAGE, digest, level, _image)

    def accounts(self, level: Level = Level.CERTIFIED) -> tuple[AccountRecord, ...]:
        """Return all registered accounts, sorted by id."""
        return self._all(RecordKind.ACCOUNT, level, _account)

    def value(self, account_id: str, key: str, level: Level = Level.CERTIFIED) -> ValueRecord | None:
        """Return one of an account's values."""
        return self._one(RecordKind.VALUE, f"{account_id}/{key}", level, _value)

    def values(self, account_id: str, level: Level = Level.CERTIFIED) -> tuple[ValueRecord, ...]:
        """Return all of an account's values, sorted by key."""
        found = self._all(RecordKind.VALUE, level, _value)
        return tuple(record for record in found if record.account == account_id)

    def values_below(self, prefix: str, level: Level = Level.CERTIFIED) -> tuple[ValueRecord, ...]:
        """Return all accounts' values with this key prefix, sorted. Scans every value, which can take milliseconds."""
        ids = (each for each in self._ids(RecordKind.VALUE, level) if each.partition("/")[2].startswith(prefix))
        records = (self._one(RecordKind.VALUE, identity, level, _value) for identity in sorted(ids))
        return tuple(record for record in records if record is not None)

    def image_tags(self, level: Level = Level.CERTIFIED) -> tuple[ImageTag, ...]:
        """Return all accounts' image tags, sorted by account and name, with a row for each architecture."""
        records = self.values_below(KEY_PREFIX, level)
        tags = (read_tag(record.account, record.key, record.value) for record in records)
        lists = {(each.account, each.key): each.value or b"" for each in self.values_below(LIST_KEY_PREFIX, level)}
        return tuple(
            each
            for tag in filter(None, tags)
            for each in with_architectures(tag, lists.get((tag.account, tag.name.list_key), b""), self.image)
        )

    def owner(self, vm_id: str, level: Level = Level.CERTIFIED) -> str | None:
        """Return the AccountId of a VM's owner, even if the VM is deleted; None if it is unknown."""
        cell = self._cell(RecordKind.VM, vm_id, level)
        return None if cell is None else cell.owner or None

    def role(self, vm_id: str, account_id: str) -> Role | None:
        """Return an account's role on a VM."""
        if self.owner(vm_id, Level.OBSERVED) == account_id:
            return Role.OWNER
        return self._state.accounts.role_of(vm_id, account_id)

    def grants(self, vm_id: str) -> tuple[tuple[str, Role], ...]:
        """Return a VM's (account, role) pairs, excluding the owner."""
        return self._state.accounts.grants(vm_id)

    def heir(self, vm_id: str) -> str:
        """Return the account to which the VM is offered; empty if none."""
        return self._state.accounts.heir_of(vm_id)

    def lease(self, space: str, key: str) -> Lease | None:
        """Return a key's lease, if it is live at the current spine time."""
        return self._state.claims.holder(space, key, self._state.time_ms)

    def claim(self, vm_id: str) -> Placement | None:
        """Return a VM's current or most recent placement."""
        cell = self._state.final_cell(RecordKind.VM, vm_id)
        return None if cell is None else self._placement(vm_id, cell)

    def backup_set(self, set_id: str, level: Level = Level.CERTIFIED) -> BackupSet | None:
        """Return a backup set. Only ordered operations change sets, so all levels give the same result."""
        return self._state.backups.get(set_id)

    def backup_sets(self, level: Level = Level.CERTIFIED) -> tuple[BackupSet, ...]:
        """Return all backup sets, sorted by id, including those of deleted VMs."""
        return self._state.backups.all()

    def service_backups(self, vm_id: str) -> ServiceBackups | None:
        """Return the backups of a present or deleted container; None for any other id."""
        return self._state.copy_rules.of_service(vm_id)

    def own_copy_policy(self, container: VmRecord) -> CopyPolicy | None:
        """Return a container's copy policy, if it has its own. That of its app VM keeps at least as much."""
        return stored_policies(self._state.final_cell(RecordKind.VM, container.spec.runs_in_id or "")).get(container.vm_id)

    def backup_set_is_removed(self, set_id: str, level: Level = Level.CERTIFIED) -> bool:
        """Whether a backup set has expired or was removed. False if it is merely unknown."""
        return self._state.backups.is_removed(set_id)

    def volumes(self) -> tuple[VolumeRecord, ...]:
        """Return all named volumes from the final state, including removed ones whose files may still exist."""
        return tuple(self._state.volumes.records.values())

    def volume(self, owner: str, name: str) -> VolumeRecord | None:
        """Return an account's named volume."""
        return self._state.volumes.named(owner, name)

    def volumes_of(self, vm_id: str) -> tuple[VolumeRecord, ...]:
        """Return the named volumes that are attached to a VM, or that it has not released yet."""
        return self._state.volumes.of_vm(vm_id)

    def volume_point(self, volume: VolumeRecord) -> Point | None:
        """Return the newest point that contains a named volume."""
        return self._state.volume_rules.point_of(volume)

    def check_volumes(self, event: Event, object_id: str, account: str) -> None:
        """Raise `FormationError` if the rules of named volumes would void an account's event now. A container has none."""
        if not self._state.forwarding.app_vm_id(object_id):
            self._state.volume_rules.check(event, object_id, account)

    def apps(self) -> tuple[AppRecord, ...]:
        """Return all apps from the final state, sorted by owner and name."""
        return self._apps.all()

    def app(self, owner: str, name: str) -> AppRecord | None:
        """Return an account's app."""
        return self._apps.get(owner, name)

    def check_app(self, event: AppEvent, account: str) -> None:
        """Raise `FormationError` if the rules of apps would void an account's event now."""
        self._state.apps.check(event, account)

    def workflows(self) -> tuple[Workflow, ...]:
        """Return all workflows from the final state, sorted. The same tuple is returned until one changes."""
        return self._state.workflows.all()

    def workflow(self, owner: str, name: str) -> Workflow | None:
        """Return an account's workflow."""
        return self._state.workflows.get(owner, name)

    def account_keys(self, account: str) -> tuple[bytes, ...]:
        """Return an account's signing key, followed by its recovery key if it has one."""
        return self._state.accounts.keys_of(account)

    def ipv4_address(self, owner_id: str) -> IPv4Address | None:
        """Return the IPv4 mesh address of a VM or node, from the final state; None if it has none."""
        held = self._state.addresses.assigned.get(owner_id)
        return None if held is None else held.address

    def guest_ipv4_address(self, vm_id: str) -> IPv4Address | None:
        """Return a VM's IPv4 address if traffic may be sent to it: None while its guest runs without the address."""
        held = self._state.addresses.assigned.get(vm_id)
        return held.address if held is not None and held.is_configured else None

    def ipv4_range(self) -> IPv4Network | None:
        """Return the range of all IPv4 mesh addresses; None until the voters have agreed on one."""
        return self._state.addresses.range

    def ipv4_votes(self) -> Mapping[str, str]:
        """Return the range that each voter wants, by node id."""
        return self._state.addresses.votes

    def voter_ids(self) -> tuple[str, ...]:
        """Return the ids of the current voters."""
        return self._state.committee.committee.node_ids

    def member_ids(self) -> tuple[str, ...]:
        """Return the ids of the voters and admitted nodes, including those that have not advertised themselves."""
        return (*self.voter_ids(), *map(node_id_of, self._state.admitted))

    def invitation_of(self, node_id: str) -> Invitation | None:
        """Return the invitation with which a member joined, from the final state. It is kept until the node is dismissed."""
        return self._state.invitations.members.get(node_id)

    def trace_id(self, vm_id: str) -> str:
        """Return the trace id of the intent that created the VM, at the observed level; empty if unknown."""
        cell = self._cell(RecordKind.VM, vm_id, Level.OBSERVED)
        return "" if cell is None or cell.made is None else trace_id_of(cell.made[1])

    def _cell(self, kind: RecordKind, object_id: str, level: Level) -> ObjectState | None:
        if level is Level.FINAL:
            return self._state.final_cell(kind, object_id)
        if level is Level.CERTIFIED:
            return self._state.cell(kind, object_id)
        return self._state.cell(kind, object_id, self._observed.observed_ops(kind, object_id))

    def _all(self, kind: RecordKind, level: Level, build: Callable[[str, ObjectState], R | None]) -> tuple[R, ...]:
        found = (self._one(kind, object_id, level, build) for object_id in sorted(self._ids(kind, level)))
        return tuple(record for record in found if record is not None)

    def _ids(self, kind: RecordKind, level: Level) -> set[str]:
        ids = self._state.object_ids(kind)
        if level is Level.OBSERVED:
            ids.update(self._observed.observed_ids(kind))
        return ids

    def _one(self, kind: RecordKind, object_id: str, level: Level, build: Callable[[str, ObjectState], R | None]) -> R | None:
        cell = self._cell(kind, object_id, level)
        if cell is None:
            self._cache.pop((kind, object_id), None)
            return None
        lease = self._state.placement(object_id) if kind is RecordKind.VM else None
        made_of = (cell.version, 0 if lease is None else lease.expires_ms)
        cached = self._cache.get((kind, object_id))
        if cached is not None and cached[:2] == made_of:
            return cached[2]  # type: ignore[return-value] # the key holds the kind, hence the type
        if (record := build(object_id, cell)) is None:
            self._cache.pop((kind, object_id), None)
            return None
        if len(self._cache) >= CACHE_COUNT_MAX:
            self._cache.clear()
        self._cache[kind, object_id] = (*made_of, record)
        return record

    def _placement(self, vm_id: str, cell: ObjectState) -> Placement | None:
        if cell.placed is None:
            return None
        node_id, why, hlc, height, index = cell.placed
        lease = self._state.placement(vm_id)
        expires_ms = lease.expires_ms if lease is not None and lease.owner == node_id else 0
        return Placement(node_id=node_id, why=why, hlc=hlc, fence=(height, index), expires_ms=expires_ms)

    def _vm(self, vm_id: str, cell: ObjectState) -> VmRecord | None:
        own = cell.fields.get("")
        if not cell.owner or cell.made is None or cell.is_deleted or own is None:
            return None
        placement = self._placement(vm_id, cell)
        reported = None if placement is None else cell.fields.get(placement.node_id)
        status = {"phase": VmPhase.PENDING.value} if reported is None else {"phase": VmPhase.PLACING.value} | reported.read()
        if placement is not None and reported is None:
            status = {"phase": VmPhase.PLACING.value, "since_ms": hlc_ms(placement.hlc)}
        if status["phase"] == VmPhase.STANDBY and placement is not None and not placement.expires_ms:
            # The holder released this standby replica, so it has no placement or node-specific status until it is claimed
            # again.
            placement, status = None, {name: status[name] for name in _LASTING if name in status}
        if reported is not None and "is_asleep" in status and not _is_sleep_current(reported):
            del status["is_asleep"], status["reserved_percent"]
        spec = msgspec.convert(own.read(), VmSpec)
        return VmRecord(
            vm_id=vm_id,
            owner=cell.owner,
            trace_id=trace_id_of(cell.made[1]),
            created_ms=hlc_ms(cell.made[0]),
            spec=spec,
            placement=placement,
            status=_with_result(msgspec.convert(status, VmStatus), spec, cell),
            labels=() if cell.labels is None else cell.labels.read(),
            descriptions=() if cell.words is None else cell.words.read(),
        )


def _within(container: VmRecord, app_vm: VmRecord | None) -> VmRecord | None:
    """Return a container as it is in its app VM; None if it names a VM that it cannot join, and so is about to be void."""
    replace = msgspec.structs.replace
    if app_vm is None or app_vm.owner != container.owner or not app_vm.spec.is_app_vm:
        return None
    if container.spec.snapshots:
        container = replace(container, status=replace(container.status, snapshots=tuple(saved_snapshots(container, app_vm))))
    if app_vm.status.is_asleep and container.status.phase is VmPhase.RUNNING:
        container = replace(container, status=replace(container.status, is_asleep=True))
    return container


def _is_sleep_current(reported: Fields) -> bool:
    """Whether the holder reported sleep after its last phase, and that phase is `running`. Any later phase ends a sleep."""
    phase_at, sleep_at = reported.stamp("phase"), reported.stamp("is_asleep")
    is_later = phase_at is not None and sleep_at is not None and follows(sleep_at, phase_at)
    return is_later and reported.read()["phase"] == VmPhase.RUNNING


def _with_result(status: VmStatus, spec: VmSpec, cell: ObjectState) -> VmStatus:
    """Add a job's history, and keep only an exit status of the current generation."""
    replace = msgspec.structs.replace
    if spec.job is not None or JOB_WRITER in cell.fields:
        status = replace(status, job=read_job(cell))
    if spec.job is not None:
        run = status.job.run_of(spec.generation)
        return replace(status, exit_status=None if run is None else run.exit_status, exit_generation=spec.generation)
    return status if status.exit_generation == spec.generation else replace(status, exit_status=None)


def _node(node_id: str, cell: ObjectState) -> NodeRecord | None:
    fields = cell.fields.get("")
    return None if fields is None else msgspec.convert({"node_id": node_id} | fields.read(), NodeRecord)


def _image(digest: str, cell: ObjectState) -> ImageRecord | None:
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


def _account(account_id: str, cell: ObjectState) -> AccountRecord | None:
    fields = cell.fields.get("")
    return None if fields is None else msgspec.convert({"account_id": account_id} | fields.read(), AccountRecord)


def _value(object_id: str, cell: ObjectState) -> ValueRecord | None:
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
