"""The replicated state machine: the final state, plus an overlay of certified operations.

Every replica applies the final order and reaches the same *final state*, byte for byte. Its items form the state root. Ordered
operations take effect only there. Commutative operations that are certified but not final wait in the *overlay*, and
`State.cell` merges them into a copy of the object's state on demand. Each operation is decoded, validated and applied once,
however often it is read in between.

The overlay can be trusted because objects are CRDTs: arrival order does not matter, and the final order yields the same result.
The exception is a revocation of the actor's role, key or delegation that the spine orders first. The operation is then void
when it becomes final, and the change feed reports that.

Most blocks hold many value writes by one writer, so `apply_block` looks up the delegation once per run of such writes. Any
other operation ends the run, because it may change the delegation, and goes through `apply`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple
from functools import partial
from itertools import groupby
from operator import gt
from typing import Any

from formation.core.codec import HASH_SIZE_BYTES, Verify, decode, encode, verify_ed25519
from formation.core.errors import DecodeError
from formation.core.event import (
    AccountImported,
    AccountKeyRotated,
    AccountRecoverySet,
    CheckpointWanted,
    CommitteeProposed,
    Effect,
    Event,
    ImageBuilt,
    Ipv4Configured,
    Ipv4RangeProposed,
    NodeAdmitted,
    NodeAdvertised,
    NodeDismissed,
    OwnershipTransferred,
    RecordKind,
    RootNamed,
    ValuePut,
    ValueRemoved,
    VmChange,
    VmClaimed,
    VmDeleted,
    VmDescribed,
    VmDesired,
    VmFailoverConfirmed,
    VmGone,
    VmLabelled,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRequested,
    VmSubmitted,
    VmTrialEnded,
    Writer,
    event_fields,
)
from formation.core.event.apps import AppEvent
from formation.core.event.copies import BackupEvent
from formation.core.event.invitation import InvitationEvent
from formation.core.event.jobs import JobEvent, JobRemoved
from formation.core.event.pins import VmPinned
from formation.core.event.state import AccountEvent, CellEvent, ClaimEvent
from formation.core.event.volumes import VolumeEvent, VolumesRestored
from formation.core.event.voters import LevelRaised, NodeLeft, VoterApproved
from formation.core.event.workflows import WorkflowEvent
from formation.core.ids import NetworkId, public_key_of_node
from formation.core.intent import LIFETIME_MS
from formation.core.manifest import VOTER_COUNT_MAX
from formation.core.model.vm_networks import DEVICE_INFIX
from formation.core.model.workload.workflow import Workflow, update_name
from formation.releases import Capability
from formation.state.checkpoint.schedule import CHECKPOINT_WANTED_INTERVAL_MS
from formation.state.consensus.membership import CommitteeState
from formation.state.crdt import ORValue, Wins, follows
from formation.state.log.block import (
    INCARNATION_SIZE_BYTES,
    LANE_ID_SIZE_BYTES,
    LaneId,
    ValidatedOp,
    lane_incarnation,
    lane_key,
)
from formation.state.log.op import cell_name
from formation.state.machine.accounts import NOT_CURRENT_KEY, OTHER_OBJECTS, Accounts, Actor, Intents
from formation.state.machine.addresses import Addresses
from formation.state.machine.apps import Apps
from formation.state.machine.cells.directory import NetworkCells
from formation.state.machine.cells.federation import apply_cell_event, import_account
from formation.state.machine.cells.root_link import OBJECT_ID as ROOT_ID
from formation.state.machine.cells.root_link import RootLink
from formation.state.machine.claims import Claims
from formation.state.machine.cluster.approvals import Approvals
from formation.state.machine.cluster.dismissal import nodes_in_use
from formation.state.machine.cluster.features import UNRECORDED_LEVEL, Features
from formation.state.machine.cluster.invitations import Invitations
from formation.state.machine.cluster.rules import MemberRules
from formation.state.machine.cluster.size_gate import SIZED_EVENTS, SizeGate
from formation.state.machine.containers.forwarding import Forwarding
from formation.state.machine.copies.rules import CopyRules
from formation.state.machine.copies.sets import BackupSets
from formation.state.machine.copies.sets import charge_of as backups_charge_of
from formation.state.machine.jobs import apply_job_event
from formation.state.machine.legacy.translation import Translation
from formation.state.machine.object_table import VALUE, VM, Item, ObjectTable
from formation.state.machine.objects import ObjectState, author_of
from formation.state.machine.overlay import Overlay
from formation.state.machine.placement_rules import void_clone
from formation.state.machine.quota import Quotas
from formation.state.machine.quota_costs import charge_of, growth_of, unused_charge_of, value_charge, void_growth
from formation.state.machine.specs.membership import Membership, void_container, void_transfer
from formation.state.machine.time_steps import GAP_MS_MAX, Steps, redated, rewind
from formation.state.machine.vms import VmRules
from formation.state.machine.volumes.records import Volumes
from formation.state.machine.volumes.rules import VolumeRules
from formation.state.machine.workflows.authority import Authority
from formation.state.machine.workflows.inventory import Inventory
from formation.state.machine.workflows.records import Workflows
from formation.state.machine.writers import ADMITTED_COUNT_MAX, Writers

NO_SUCH_OBJECT = "no such object"
"""The last check of `Accounts.authorise`, so this reason implies that the key and delegation were valid."""
# Expired leases and intents removed per height. This covers any normal load; the rest wait for the next height.
EXPIRE_COUNT_MAX = 65_536
# A CRDT dot of a node's write is its lane, sequence number and index. An intent's dot is its digest.
DOT_SIZE_BYTES = LANE_ID_SIZE_BYTES + 8 + 4
_LANE, _KEY, _SPINE, _BURIED = "lane", "key", "spine", "buried"
# Providers recorded per image: more than the number of members at any time. Without a limit, a Byzantine voter could admit and
# dismiss any number of nodes that each announce the image.
HOLDER_COUNT_MAX = ADMITTED_COUNT_MAX + 2 * VOTER_COUNT_MAX
_NODE_WRITER, _HOLDER_WRITER = Writer.NODE, Writer.HOLDER
_NOTE = Effect.NOTE
_REMOVERS = (ValueRemoved, VmLabelled, VmDescribed)
"""Events that may leave tombstones."""


class FinalBlock:
    """The sequence number, hash and time of a lane's last final block."""

    __slots__ = ("hash", "hlc", "seq")

    def __init__(self, seq: int, hash_: bytes, hlc: int) -> None:
        self.seq, self.hash, self.hlc = seq, hash_, hlc


class State:
    """The state machine. Except for the overlay, it is identical on all replicas at the same height."""

    def __init__(
        self,
        committee: CommitteeState,
        *,
        genesis_hash: bytes,
        read_item: Callable[[str, str], bytes | None] = lambda _section, _identity: None,
        verify: Verify = verify_ed25519,
    ) -> None:
        """Create the genesis state.

        Args:
          genesis_hash: the cluster id.
          verify: verifies signatures made by the committees of other cells.
          read_item: returns the encoded item (section, id) as last taken or loaded. Cold objects are kept only in this form.
        """
        self._verify = verify
        self._network_id = NetworkId(genesis_hash)
        self.height = 0
        self.hash = genesis_hash
        self.time_ms = 0
        self.view = 0
        self.epoch = 0
        """View and epoch of the proposal at this height."""
        self.op_count = 0
        """Operations applied since genesis."""
        self.checkpoint_op_count = 0
        self.checkpoint_time_ms = 0
        """Operation count and time at which the last checkpoint was due."""
        self.is_checkpoint_wanted = False
        """Whether a voter requested a checkpoint at this height."""
        self.committee = committee
        self.accounts = Accounts(is_voter=lambda node_id: node_id in committee.committee.node_ids)
        self.intents = Intents()
        self.claims = Claims()
        self.quotas = Quotas()
        self.network_cells = NetworkCells()
        self.root_link = RootLink()
        self._steps = Steps()
        self._intent_ms = 0
        """Time of the previous height. Intents expire by it, so those that waited through a consensus outage stay valid."""
        self.lanes: dict[LaneId, FinalBlock] = {}
        self.closed: dict[bytes, bytes] = {}
        """Key → its newest closed incarnation. That incarnation and all older ones are rejected from then on."""
        self._actor = Actor(node_id="")
        self._dirty: set[Item] = set()
        self._tombstoned: dict[tuple[str, str], None] = {}
        """Objects with tombstones."""
        self._overlay = Overlay()
        self.objects = ObjectTable(read_item)
        self.writers = writers = Writers(committee, self._dirty)
        self.features = Features(self.objects, writers, committee)
        self.addresses = Addresses(self.objects, writers, committee, self.features)
        self._is_upgraded = partial(self.features.has, UNRECORDED_LEVEL)
        self.size_gate = SizeGate(self.features, writers, committee)
        self.invitations = Invitations(
            self.objects, writers, committee, self.accounts, network_id=self._network_id, verify=verify
        )
        self.approvals = Approvals(committee, writers)
        self.volumes = Volumes()
        self.backups = BackupSets(self.quotas, self.volumes)
        self.membership = Membership(self.objects)
        self.apps = Apps(self.quotas, self.volumes, self.membership.layout)
        self.workflows = Workflows(self.quotas, self.accounts, self.apps, lambda: self.time_ms)
        self.authority = Authority(partial(Inventory, self.objects, self.apps, self.volumes, self.backups), writers)
        self._sections = (
            self.accounts,
            self.intents,
            self.claims,
            self.committee,
            self.quotas,
            self.network_cells,
            self.root_link,
            self.addresses,
            self.invitations,
            self.approvals,
            self.features,
            self.volumes,
            self.backups,
            self.apps,
            self.workflows,
        )
        self.copy_rules = CopyRules(
            self.backups,
            self.objects,
            self.claims,
            self.accounts,
            writers,
            time_ms=lambda: self.time_ms,
            verify=verify,
            has_level=self.features.has,
        )
        self._vms = VmRules(
            self.objects,
            self.claims,
            self.accounts,
            self.quotas,
            writers,
            self.addresses,
            self.copy_rules,
            self.membership,
            lambda: self.time_ms,
            self._is_upgraded,
            self.features.has,
        )
        self.forwarding = Forwarding(self.objects, self.membership, self._vms, self.void_reason)
        self.translation = Translation(self.objects, self.membership, self.apps, self.features.has, self.copy_rules)
        self.volume_rules = VolumeRules(
            self.volumes,
            self.objects,
            self.quotas,
            writers,
            time_ms=lambda: self.time_ms,
            find_set=self.backups.get,
            stored_point=self.copy_rules.stored_point,
            discard_point=self.copy_rules.discard,
            change_vm=self._vms.change,
            on_detach=self.copy_rules.follow_detachment,
            has_level=self.features.has,
        )
        self._members = MemberRules(
            committee=committee,
            writers=writers,
            features=self.features,
            size_gate=self.size_gate,
            invitations=self.invitations,
            approvals=self.approvals,
            objects=self.objects,
            assign_address=self.addresses.assign_node,
            in_use=lambda: nodes_in_use(self.objects, self.backups.all(), self.volumes.records.values()),
        )
        self.accounts.on_new_key = self.workflows.revoke
        self.backups.pins.append(lambda set_id: self.workflows.pinned(self.backups.get(set_id)))
        self.copy_rules.on_repeat = self.volume_rules.follow_repeat
        self.copy_rules.on_return = self.volume_rules.follow_return
        self.backups.pins += [self.volume_rules.pinned, self.copy_rules.snapshot_numbers, self.copy_rules.returning_numbers]
        self.backups.pins.append(self.copy_rules.needed_numbers)
        self.copy_rules.on_point, self._vms.void_volumes = self.volume_rules.follow_point, self.volume_rules.void_holder
        self._vms.return_volumes = self.volume_rules.return_to_point
        # Queries that callers make directly on the state.
        self.admitted, self.dismissed, self.banned = writers.admitted, writers.dismissed, writers.banned
        self.may_write, self.is_member, self.is_banned = writers.may_write, writers.is_member, writers.is_banned
        self.host_of, self.placement = writers.host_of, self._vms.placement

    # ── reading ─────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def follows_clocks(self) -> bool:
        """Whether the rules of `time_steps` apply. They came with the first recorded feature level."""
        return bool(self.features.recorded)

    @property
    def _wins(self) -> Wins:
        return follows if self.follows_clocks else gt

    def final_cell(self, record: RecordKind, object_id: str) -> ObjectState | None:
        """Return an object's final state."""
        return self.objects.find(record.value, object_id)

    def cell(self, record: RecordKind, object_id: str, extra: Iterable[ValidatedOp] = ()) -> ObjectState | None:
        """Return an object's certified state, merged with the observed operations in `extra`."""
        key = (record.value, object_id)
        waiting = self._overlay.of(key)
        more = tuple(extra)
        final = self.objects.find(record.value, object_id)
        if not waiting and not more:
            return final
        shown, joined_count = self.objects.previews.get(key, (None, 0))
        if len(waiting) > joined_count:
            if shown is None:
                shown = ObjectState() if final is None else final.copy()
            for op in waiting[joined_count:]:
                self._preview(shown, op)
            self.objects.number(shown)
            self.objects.previews[key] = shown, len(waiting)
        if more:
            base = shown if shown is not None else final
            shown = ObjectState() if base is None else base.copy()
            for op in more:
                self._preview(shown, op)
            self.objects.number(shown)
        return shown

    def object_ids(self, record: RecordKind) -> set[str]:
        """Return the ids of all final and certified objects of a kind."""
        name = record.value
        return set(self.objects.cells[name]) | self._overlay.ids(name)

    def take_changed_vms(self) -> set[str]:
        """Return the VMs that may have changed since the last call. Only this state's `View` may call it."""
        changed = self.objects.changed_vms | self.claims.moved | self._overlay.take_changed_vms()
        self.objects.changed_vms, self.claims.moved = set(), set()
        return changed

    def certify(self, block_hash: bytes, ops: Sequence[ValidatedOp]) -> None:
        """Add a certified block's commutative operations to the overlay."""
        self._overlay.add(block_hash, ops)

    def is_of_turn(self, op: ValidatedOp) -> bool:
        """Whether a workflow's runner has signed an operation. It takes effect only when final, whatever its class."""
        return self.workflows.of_key(op.account, op.key) is not None

    def _preview(self, cell: ObjectState, op: ValidatedOp) -> None:
        if self.is_of_turn(op):
            # Only the final order shows whether another runner has taken over.
            return
        op = self.translation.of_op(op)
        if not self.void_reason(op, owner=cell.owner) and not _void_image(cell, op.event):
            cell.join(op, mark=self.time_ms, wins=self._wins)

    # ── applying operations ─────────────────────────────────────────────────────────────────────────────────────

    def void_reason(self, op: ValidatedOp, *, owner: str | None = None) -> str:
        """Return why an operation is void in the current state, or "". The overlay and the final order share this check.

        Args:
          owner: the object's owner, if the operation that created it is not final yet.
        """
        event = op.event
        if op.void or event is None:
            return op.void or "the operation cannot be decoded"
        writer = event.writer
        if writer is _NODE_WRITER or writer is _HOLDER_WRITER:
            return ""
        actor = self._actor
        is_delegated = not op.digest and bool(op.account)
        if (
            actor.account_id != op.account
            or actor.node_id != op.node_id
            or actor.key != op.key
            or actor.is_delegated is not is_delegated
        ):
            # The actor is cached, because consecutive operations usually share it.
            actor = self._actor = Actor(node_id=op.node_id, account_id=op.account, key=op.key, is_delegated=is_delegated)
        void = self.authorise(actor, event, op.object_id)
        if void == NO_SUCH_OBJECT and owner == op.account:
            return ""
        return void

    def authorise(self, actor: Actor, event: Event, object_id: str) -> str:
        """Return why the actor may not write this event, or "". Inside its scope, a turn's key counts as the account's."""
        void = self.accounts.authorise(actor, event, object_id, self.time_ms)
        if void != NOT_CURRENT_KEY or (workflow := self.workflows.of_key(actor.account_id, actor.key)) is None:
            return void
        owner = Actor(node_id=actor.node_id, account_id=workflow.owner, key=self.accounts.key_in_force(workflow.owner))
        void = self.authority.void_reason(workflow, event, object_id)
        return void or self.accounts.authorise(owner, event, object_id, self.time_ms)

    def apply_block(
        self, block_hash: bytes, ops: Sequence[ValidatedOp], *, index: int, is_time_current: bool = False
    ) -> list[str]:
        """Apply a block and remove it from the overlay; return each operation's void reason, or "".

        Args:
          index: the position of the block's first operation within the height.
          is_time_current: whether the height got its time after the block was written. A recovery keeps an older one.
        """
        for key in self._overlay.remove(block_hash, ops):
            # The preview may have been merged in another order or despite a revocation, so rebuild it on demand.
            self.objects.previews.pop(key, None)
        if is_time_current and self.follows_clocks:
            ops = redated(ops, self.time_ms)
        verdicts: list[str] = []
        for is_put, run in groupby(ops, _is_delegated_put):
            if is_put:
                self._put_values(run, verdicts)
            else:
                for op in run:
                    verdicts.append(self.apply(op, index=index + len(verdicts)))
        return verdicts

    def _put_values(self, ops: Iterable[ValidatedOp], verdicts: list[str]) -> None:
        """Fast path of `apply` for consecutive value writes of one block, with each account's delegation looked up once."""
        cells, dirty, shown = self.objects.cells[VALUE], self.objects.dirty[VALUE], self.objects.previews
        delegations: dict[str, tuple[str, str, bytes]] = {}
        wins = self._wins
        for op in ops:
            self.op_count += 1
            object_id, event, account = op.object_id, op.event, op.account
            assert type(event) is ValuePut
            if (found := delegations.get(account)) is None:
                refused, prefix = self.accounts.delegated_prefix(account, op.node_id, event, self.time_ms)
                found = delegations[account] = (refused, prefix, author_of(op))
            refused, prefix, author = found
            # Validation has already checked that the value's id begins with the account id.
            if refused or not object_id.startswith(prefix):
                verdicts.append(refused or OTHER_OBJECTS)
                continue
            content = event.value
            cell = cells.get(object_id) or self.objects.find(VALUE, object_id)
            size_bytes = value_charge(cell, content, author)
            if cell is None or size_bytes > cell.charged:
                # Charge the quota as `_join` does.
                growth = size_bytes if cell is None else size_bytes - cell.charged
                void = "" if cell is None else void_growth(cell, event, growth)
                void = void or self.quotas.charge(account, objects=int(cell is None), size_bytes=growth)
                if void:
                    verdicts.append(void)
                    continue
                if cell is None:
                    cell = cells[object_id] = ObjectState()
                cell.charged = size_bytes
            value = cell.value
            if value is None:
                value = cell.value = ORValue()
            value.put(content, op.stamp, author, wins)
            self.objects.version += 1
            cell.version = self.objects.version
            dirty.add(object_id)
            if shown:
                shown.pop((VALUE, object_id), None)
            if DEVICE_INFIX in object_id:
                self.addresses.follow_value(object_id, node_id=op.node_id)
            verdicts.append("")

    def apply(self, op: ValidatedOp, *, index: int) -> str:
        """Apply one operation at this height; return its void reason, or ""."""
        self.op_count += 1
        sent, op = op, self.translation.of_op(op)
        void = self.void_reason(op)
        if not void and op.digest:
            void = self.intents.check(op.digest, op.expires_ms, self._intent_ms)
        if op is not sent:
            for part in self.translation.preparations(sent, op):
                void = void or self.void_reason(part) or self._apply_ordered(part, (self.height, index))
        if not void:
            void = self._take_effect(op, index)
        if not void and op.digest:
            self.intents.take(op.digest, op.expires_ms, self._intent_ms)
        return void

    def _take_effect(self, op: ValidatedOp, index: int) -> str:
        event = op.event
        assert event is not None
        if event.since or event.needed_release:
            level = self.features.recorded
            if void := self.features.require(event, op.object_id):
                return void
            if self.features.recorded != level:
                self.addresses.assign_devices()
        if event.effect is _NOTE:
            return self._vms.forget(op) if isinstance(event, VmGone) else ""
        if op.is_ordered and self.forwarding.app_vm_id(op.object_id):
            return self.forwarding.apply(op, partial(self._apply_ordered, fence=(self.height, index)))
        if op.is_ordered:
            return self._apply_ordered(op, (self.height, index))
        void = self._join(op)
        if not void and isinstance(event, VmDesired):
            self.forwarding.follow_restore(op, event, partial(self._apply_ordered, fence=(self.height, index)))
        return void

    def _join(self, op: ValidatedOp) -> str:
        event = op.event
        assert event is not None
        cells = self.objects.cells[event.record_key]
        cell = cells.get(op.object_id) or self.objects.find(event.record_key, op.object_id)
        is_new = cell is None
        if cell is None:
            if event.record_key == VM and not isinstance(event, VmRequested):
                return "no such vm"
            if void := self._void_source(event, op.account) or self.volume_rules.void_reason(op):
                return void
            size_bytes = charge_of(event)
            void = self.quotas.charge(op.actor, objects=1, size_bytes=size_bytes)
            if not void and isinstance(event, VmRequested):
                void = self.accounts.own(op.object_id, op.account)
                if void:
                    self.quotas.refund(op.actor, objects=1, size_bytes=size_bytes)
            if void:
                return void
            cell = cells[op.object_id] = ObjectState()
            cell.charged = size_bytes
            if isinstance(event, VmRequested):
                self.addresses.assign(op.object_id, node_id=op.node_id)
        elif event.writer is _HOLDER_WRITER:
            if cell.placed is None or cell.placed[0] != op.node_id:
                return "not the holder of the placement"
        elif cell.is_deleted:
            return "the vm is deleted"
        else:
            void = _void_image(cell, event) or self._grow(cell, cell.owner or op.actor, op)
            if void:
                return void
        owner = cell.owner
        cell.join(op, mark=self.time_ms, wins=self._wins)
        if owner:
            # Only a transfer changes the owner.
            cell.owner = owner
        if is_new and isinstance(event, VmSubmitted):
            self.copy_rules.set_head(op.object_id, event.from_point)
            self.volume_rules.follow_spec(op)
            self.membership.follow_creation(op.object_id, op.stamp)
        if isinstance(event, VmDesired):
            self.forwarding.follow_start(op, event)
        if isinstance(event, NodeAdvertised):
            self.addresses.assign_node(op.node_id)
        if event.record_key == VALUE and DEVICE_INFIX in op.object_id:
            self.addresses.follow_value(op.object_id, node_id=op.node_id)
        if cell.holders is not None and cell.holders.count > HOLDER_COUNT_MAX:
            cell.holders.keep(self.writers.may_hold)
        if isinstance(event, _REMOVERS) and (cell.has_tombstones or event.record_key == VM):
            self._note_tombstones(event.record_key, op.object_id)
        self.objects.touch(event.record_key, op.object_id, cell)
        return ""

    def _void_source(self, event: Event, owner: str) -> str:
        """Return why a new VM may not get the app VM, the backup point or the snapshot that it names, or ""."""
        if isinstance(event, VmSubmitted) and event.runs_in:
            return void_container(event.spec, owner, self.objects.find(VM, event.runs_in_id or ""))
        if isinstance(event, VmSubmitted) and event.from_point is not None:
            return self.backups.void_source(event.from_point, owner=owner, only_on=event.only_on)
        if not isinstance(event, VmRequested) or not event.source:
            return ""
        return void_clone(self.objects.find(VM, event.source.partition("/")[0]), event.spec.only_on)

    def _grow(self, cell: ObjectState, owner: str, op: ValidatedOp) -> str:
        """Charge the quota for an existing object's growth; return the void reason, or ""."""
        event = op.event
        assert event is not None
        size_bytes = growth_of(cell, op)
        void = void_growth(cell, event, size_bytes)
        if not void and size_bytes:
            void = self.quotas.charge(owner, objects=0, size_bytes=size_bytes)
            cell.charged += 0 if void else size_bytes
        return void

    def _apply_ordered(self, op: ValidatedOp, fence: tuple[int, int]) -> str:
        event = op.event
        if isinstance(event, SIZED_EVENTS) and (void := self.size_gate.void_reason(lane_key(op.lane), event)):
            return void
        if op.account and (void := self.volume_rules.void_reason(op)):
            return void
        match event:
            case VmClaimed():
                return self._vms.place(op, event, fence)
            case VmFailoverConfirmed():
                return self._vms.confirm_policy(op, event, fence)
            case VmPinned():
                return self._vms.pin(op, event)
            case VmTrialEnded():
                return self._vms.end_trial(op, event)
            case VmRecovered():
                return self._vms.recover(op, event, fence)
            case VmRecoveredFromPoint():
                return self._vms.recover_from_point(op, event, fence)
            case BackupEvent():
                return self.copy_rules.apply(op, event)
            case VmDeleted():
                self.volume_rules.follow_deletion(op)
                return self._vms.delete(op, retains_disks=event.retains_disks is True)
            case JobEvent():
                void = apply_job_event(self.objects, op, event, lease=self.placement(op.object_id), now_ms=self.time_ms)
                if void or not isinstance(event, JobRemoved):
                    return void
                self.volume_rules.follow_deletion(op)
                return self._vms.delete(op)
            case VmChange():
                void = self._vms.change(op, event)
                self.volume_rules.follow_spec(op)
                return void
            case VolumesRestored() if workflow := self.workflows.of_key(op.account, op.key):
                return self._restore_as_runner(op, event, workflow)
            case VolumeEvent():
                return self.volume_rules.apply(op, event)
            case AppEvent():
                return self._apply_app(op, event)
            case WorkflowEvent():
                actor = Actor(node_id=op.node_id, account_id=op.account, key=op.key)
                return self.workflows.apply(event, op.object_id, actor)
            case ClaimEvent():
                return self._vms.claim(op, event, fence)
            case AccountEvent():
                return self._apply_account(op, event)
            case AccountImported():
                return import_account(op, event, self.root_link, self.accounts, self.quotas, verify=self._verify)
            case CellEvent():
                return apply_cell_event(
                    op, event, self.network_cells, self.accounts, self.quotas, fence=fence, verify=self._verify
                )
            case RootNamed():
                return self._name_root(op, event)
            case CheckpointWanted():
                return self._want_checkpoint()
            case CommitteeProposed() | VoterApproved() | NodeLeft() | NodeAdmitted() | NodeDismissed() | InvitationEvent():
                return self._members.apply(op, height=self.height, now_ms=self.time_ms)
            case LevelRaised():
                # `Features.require` has applied it.
                return ""
            case Ipv4RangeProposed():
                return self.addresses.vote(op, event, is_upgraded=self._is_upgraded)
            case Ipv4Configured():
                return self.addresses.report(op, event)
        raise AssertionError(f"no handler for the ordered operation {op.verb}")

    def _apply_app(self, op: ValidatedOp, event: AppEvent) -> str:
        workflow = self.workflows.of_key(op.account, op.key)
        is_unattended = workflow is not None and workflow.name == update_name(event.name)
        void = self.apps.apply(
            event,
            op.account,
            now_ms=self.time_ms,
            is_upgraded=self._is_upgraded,
            is_unattended=is_unattended,
            # Since version 0.4.0, a client has a workflow record its release.
            may_be_older=workflow is None and self.features.has(Capability.LASTING_OFFLINE.since),
        )
        if not void:
            self.workflows.follow_app(event, op.account, op.key)
        return void

    def _restore_as_runner(self, op: ValidatedOp, event: VolumesRestored, workflow: Workflow) -> str:
        if workflow.is_changing:
            self.apps.note_displaced(op.account, workflow.app, [each.name for each in event.volumes])
        void = self.volume_rules.apply(op, event)
        if not void:
            self.workflows.use_up(workflow, event)
        return void

    def _want_checkpoint(self) -> str:
        since_ms = self.time_ms - self.checkpoint_time_ms
        if since_ms < CHECKPOINT_WANTED_INTERVAL_MS:
            return (
                f"the last checkpoint (or genesis) is {since_ms} ms old; the minimum interval is "
                f"{CHECKPOINT_WANTED_INTERVAL_MS} ms"
            )
        self.is_checkpoint_wanted = True
        return ""

    def _name_root(self, op: ValidatedOp, event: RootNamed) -> str:
        if op.object_id != ROOT_ID:
            return f"the object id of the root must be {ROOT_ID!r}"
        return self.root_link.name_root(
            lane_key(op.lane), event, committee=self.committee.committee, own=self._network_id, verify=self._verify
        )

    def _hand_over(self, op: ValidatedOp, event: OwnershipTransferred) -> str:
        """Apply an ownership offer or acceptance. Only the acceptance moves the object and its quota charge."""
        if void := void_transfer(self.objects.find(VM, op.object_id)):
            return void
        if self.accounts.heir_of(op.object_id) == op.account == event.to:
            held = self.network_cells.get(cell_name(op.object_id)) or self.objects.find(VM, op.object_id)
            if held is not None:
                owner = self.accounts.owner_of(op.object_id)
                # The backup set must fit as well. Its charge moves when the set follows the VM.
                backups_bytes = backups_charge_of(self.backups.get(op.object_id))
                void = self.quotas.move(owner, to=event.to, objects=1, size_bytes=held.charged + backups_bytes)
                if void:
                    return void
                self.quotas.refund(event.to, objects=0, size_bytes=backups_bytes)
                self.quotas.overdraw(owner, size_bytes=backups_bytes)
            if isinstance(held, ObjectState):
                held.owner = event.to
                self._vms.hand_over(op, held)
        return self.accounts.apply(op.account, event, op.object_id, self.time_ms)

    def _apply_account(self, op: ValidatedOp, event: AccountEvent) -> str:
        if self.root_link.root is not None and isinstance(event, AccountKeyRotated | AccountRecoverySet):
            return "keys must be changed in the root cell; change them there, then run formation account import"
        if isinstance(event, OwnershipTransferred):
            return self._hand_over(op, event)
        return self.accounts.apply(op.account, event, op.object_id, self.time_ms)

    # ── heights ─────────────────────────────────────────────────────────────────────────────────────────────────

    def begin_height(self, *, height: int, hash_: bytes, time_ms: int, view: int, epoch: int) -> None:
        """Start applying the next final proposal. Its time is the time of every operation that it covers."""
        assert height == self.height + 1
        assert time_ms >= self.time_ms or self.follows_clocks
        if self.follows_clocks:
            self._follow_step(time_ms)
        self._intent_ms = min(self.time_ms, time_ms)
        self.is_checkpoint_wanted = False
        if height == 1:
            # The spine has no earlier time, so the first checkpoint interval starts here.
            self.checkpoint_time_ms = self._intent_ms = time_ms
        self.height, self.hash, self.time_ms, self.view, self.epoch = height, hash_, time_ms, view, epoch
        self.claims.expire(time_ms, EXPIRE_COUNT_MAX)
        self.intents.forget(self._steps.forgetting_ms(self._intent_ms), EXPIRE_COUNT_MAX)
        self._dirty.add((_SPINE, ""))

    def _follow_step(self, time_ms: int) -> None:
        step_ms = time_ms - self.time_ms
        if not 0 <= step_ms <= GAP_MS_MAX:
            self.backups.follow_step(time_ms, step_ms=step_ms)
            self.workflows.follow_step(time_ms, step_ms=step_ms)
        if shift_ms := self._steps.follow(before_ms=self.time_ms, time_ms=time_ms):
            self.claims.shift(time_ms, step_ms=shift_ms)
        self._dirty.add(("step", ""))
        if step_ms < 0:
            self.checkpoint_time_ms = min(self.checkpoint_time_ms, time_ms)
            self.approvals.rewind(time_ms)
            rewind(self.objects, self.volumes, time_ms)

    def end_lane(self, lane: LaneId, *, seq: int, hash_: bytes, hlc: int) -> None:
        """Record the lane's last final block."""
        self.lanes[lane] = FinalBlock(seq, hash_, hlc)
        self._dirty.add((_LANE, lane.hex()))

    def close_lane(self, lane: LaneId) -> None:
        """Close a lane and all older incarnations of its key."""
        key, incarnation = lane_key(lane), lane_incarnation(lane)
        if self.closed.get(key, b"") < incarnation:
            self.closed[key] = incarnation
            self._dirty.add((_KEY, key.hex()))
        for ended in [each for each in self.lanes if lane_key(each) == key and each <= lane]:
            del self.lanes[ended]
            self._dirty.add((_LANE, ended.hex()))

    def is_closed(self, lane: LaneId) -> bool:
        """Whether the spine has closed the lane."""
        return lane_incarnation(lane) <= self.closed.get(lane_key(lane), bytes(INCARNATION_SIZE_BYTES))

    def ban(self, public_key: bytes, evidence: bytes) -> bool:
        """Ban a member at the current height; return whether that changed anything."""
        return self.writers.ban(public_key, evidence, self.height)

    def note_checkpoint(self) -> None:
        """Start a new checkpoint interval, collect tombstones and assign missing addresses."""
        self._collect_tombstones()
        self.addresses.sweep()
        self.invitations.sweep(self.time_ms)
        self.approvals.sweep(self.time_ms)
        self.workflows.sweep()
        self.volume_rules.sweep()
        self.backups.sweep(self.time_ms)
        self.checkpoint_op_count, self.checkpoint_time_ms = self.op_count, self.time_ms
        self._dirty.add((_SPINE, ""))

    def _collect_tombstones(self) -> None:
        """Drop settled tombstones. This is deterministic, because all replicas do it at the same heights."""
        for record, object_id in sorted(self._tombstoned):
            cell = self.objects.find(record, object_id)
            if cell is not None and cell.forget(self._is_settled):
                self.objects.remove(record, object_id)
                self.quotas.refund(_payer_of(record, object_id, cell), objects=1, size_bytes=cell.charged)
            elif cell is not None:
                if spare := 0 if cell.is_deleted else unused_charge_of(cell):
                    self.quotas.refund(_payer_of(record, object_id, cell), objects=0, size_bytes=spare)
                    cell.charged -= spare
                self.objects.touch(record, object_id, cell)
            if cell is None or not cell.has_tombstones:
                del self._tombstoned[record, object_id]
                self._dirty.add((_BURIED, f"{record}/{object_id}"))

    def _note_tombstones(self, record: str, object_id: str) -> None:
        if (record, object_id) not in self._tombstoned:
            self._tombstoned[record, object_id] = None
            self._dirty.add((_BURIED, f"{record}/{object_id}"))

    def _is_settled(self, dot: bytes, mark: int) -> bool:
        if len(dot) == HASH_SIZE_BYTES:
            return mark + 2 * LIFETIME_MS < self.time_ms
        lane, seq = LaneId(dot[:LANE_ID_SIZE_BYTES]), int.from_bytes(dot[LANE_ID_SIZE_BYTES : LANE_ID_SIZE_BYTES + 8], "big")
        if len(dot) != DOT_SIZE_BYTES or self.is_closed(lane):
            return True
        ended = self.lanes.get(lane)
        return ended is not None and ended.seq >= seq

    # ── items: state root, snapshots ────────────────────────────────────────────────────────────────────────────

    def take_dirty(self) -> dict[Item, bytes | None]:
        """Return the encoded items that changed since the last call; None marks a deleted item."""
        items = {item: self._encode(*item) for item in self._dirty}
        self._dirty.clear()
        self.objects.take_dirty(items)
        for section in self._sections:
            for identity in section.dirty:
                value = section.dump(identity)
                items[section.name, identity] = None if value is None else encode(value)
            section.dirty.clear()
        return items

    def _encode(self, section: str, identity: str) -> bytes | None:
        value: Any
        match section:
            case "spine":
                value = [
                    self.height,
                    self.hash,
                    self.time_ms,
                    self.op_count,
                    self.checkpoint_op_count,
                    self.checkpoint_time_ms,
                    self._intent_ms,
                    self.view,
                    self.epoch,
                ]
            case "step":
                times_ms = [self.backups.stepped_ms, *astuple(self._steps)]
                value = times_ms if any(times_ms) else None
            case "lane":
                ended = self.lanes.get(LaneId(bytes.fromhex(identity)))
                value = None if ended is None else [ended.seq, ended.hash, ended.hlc]
            case "key":
                value = self.closed.get(bytes.fromhex(identity))
            case "buried":
                record, _, object_id = identity.partition("/")
                value = True if (record, object_id) in self._tombstoned else None
            case "admitted":
                value = self.admitted.get(public_key_of_node(identity))
            case "dismissed":
                value = self.dismissed.get(public_key_of_node(identity))
            case "banned":
                value = self.banned.get(bytes.fromhex(identity))
            case _:
                cell = self.objects.find(section.removeprefix("cell."), identity)
                value = None if cell is None else cell.dump()
        return None if value is None else encode(value)

    def load_items(self, items: Iterable[tuple[str, str, bytes]]) -> None:
        """Load a snapshot's (section, id, value) items into an empty state. Raises DecodeError for a malformed item."""
        sections: Mapping[str, Callable[[str, Any], None]] = {section.name: section.load for section in self._sections}
        for section, identity, raw in items:
            if section.startswith("cell."):
                self.objects.load_cold(section.removeprefix("cell."), identity)
                continue
            load = sections.get(section)
            value = decode(raw, Any, what=f"snapshot item {section}")
            if load is not None:
                load(identity, value)
            else:
                self._load(section, identity, value)
        for part in self._sections:
            part.dirty.clear()
        self._dirty.clear()
        self.objects.clear_dirty()

    def _load(self, section: str, identity: str, value: Any) -> None:
        match section:
            case "spine":
                self.height, self.hash, self.time_ms, self.op_count = value[:4]
                self.checkpoint_op_count, self.checkpoint_time_ms, self._intent_ms, self.view, self.epoch = value[4:]
            case "step":
                self.backups.stepped_ms, self._steps = value[0], Steps(*value[1:])
            case "lane":
                self.lanes[LaneId(bytes.fromhex(identity))] = FinalBlock(*value)
            case "key":
                self.closed[bytes.fromhex(identity)] = value
            case "buried":
                record, _, object_id = identity.partition("/")
                self._tombstoned[record, object_id] = None
            case "admitted":
                self.admitted[public_key_of_node(identity)] = value
            case "dismissed":
                self.dismissed[public_key_of_node(identity)] = value
            case "banned":
                self.banned[bytes.fromhex(identity)] = (value[0], value[1])
            case _:
                raise DecodeError(f"snapshot item of unknown section {section[:40]!r}")


def _payer_of(record: str, object_id: str, cell: ObjectState) -> str:
    return object_id.partition("/")[0] if record == VALUE else cell.owner


def _void_image(cell: ObjectState, event: Event | None) -> str:
    """Reject a conflicting description of a known image: the digest fixes the content, so it is a mistake or an attack."""
    if not isinstance(event, ImageBuilt) or (known := cell.fields.get("")) is None:
        return ""
    claimed, before = event_fields(event), known.read()
    # A node that rebuilt the image may update `built_by`.
    is_same = all(encode(claimed.get(name)) == encode(before.get(name)) for name in {*claimed, "architecture"} - {"built_by"})
    return "" if is_same else "the description conflicts with the existing record of this image"


def _is_delegated_put(op: ValidatedOp) -> bool:
    """Whether `op` is a valid value write under a delegation."""
    return type(op.event) is ValuePut and op.account != "" and not op.digest and not op.void
