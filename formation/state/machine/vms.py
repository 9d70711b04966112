"""Ordered operations on VMs and leases: placement, failover, spec changes, deletion and claims. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

import msgspec

from formation.core.clock import hlc_ms
from formation.core.errors import FormationError
from formation.core.event import (
    ClaimMade,
    ClaimReleased,
    ClaimRenewed,
    ClaimTransferred,
    RecordKind,
    VmChange,
    VmClaimed,
    VmCopiesSet,
    VmFailoverConfirmed,
    VmRecovered,
    VmRecoveredFromPoint,
    VmRestricted,
    VmTrialEnded,
    VolumeAdded,
    VolumeRemoved,
)
from formation.core.event.pins import PIN_WRITER, Pin, VmPinned
from formation.core.event.sharing import SHARING_WRITER
from formation.core.event.state import ClaimEvent
from formation.core.failover import DISKS_RETAINED, HANDED_OVER, could_host, lease_ttl_ms
from formation.core.ids import public_key_of_node
from formation.core.model.copies import PointRef
from formation.core.model.restore_choice import is_lost_with
from formation.core.model.sharing import OPEN_POLICY, Sharing
from formation.core.model.vm_networks import OLDER_NETWORK_COUNT_MAX
from formation.core.model.workload.trial import Revert
from formation.core.share import has_volume_inside
from formation.core.spec import PLACEMENT_TTL_MS, NodeRecord
from formation.core.spec.architectures import (
    architectures_of,
    offered_architecture,
    placed_as,
    running_architecture,
    why_cannot_run,
)
from formation.releases import Capability
from formation.state.crdt import Fields
from formation.state.log.block import ValidatedOp
from formation.state.machine.accounts import Accounts
from formation.state.machine.addresses import Addresses
from formation.state.machine.claims import SPACES, Claims, Lease
from formation.state.machine.copies.rules import CopyRules
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.objects import ObjectState
from formation.state.machine.placement_rules import (
    hand_over_status,
    keep_status_of,
    pin_of,
    recovered_spec,
    void_claim,
    void_holder,
    void_restriction,
    with_default_policy,
)
from formation.state.machine.quota import Quotas
from formation.state.machine.specs.copy_policies import store_policies
from formation.state.machine.specs.membership import Membership, app_vm_id_of
from formation.state.machine.specs.redefinition import reverted, void_for_manager
from formation.state.machine.specs.vm_changes import changed_spec, grown_by, handed_over, read_spec, with_policy, write_spec
from formation.state.machine.writers import Writers

PLACEMENT = "placement"


@dataclass(eq=False)
class VmRules:
    """Applies these operations to the final state. Each method that applies one returns the void reason, if any."""

    objects: ObjectTable
    claims: Claims
    accounts: Accounts
    quotas: Quotas
    writers: Writers
    addresses: Addresses
    copies: CopyRules
    membership: Membership
    time_ms: Callable[[], int]
    is_upgraded: Callable[[], bool]
    has_level: Callable[[str], bool]

    def __post_init__(self) -> None:
        self.void_volumes: Callable[[str, str, bool], str] = lambda _vm_id, _node_id, _is_transfer: ""
        """Returns why a VM's named volumes keep a node from getting its placement."""
        self.return_volumes: Callable[[ValidatedOp, Collection[str], PointRef | None], None] = lambda _op, _names, _point: None
        """Returns some of a VM's named volumes to a point."""

    def placement(self, vm_id: str) -> Lease | None:
        """Return a VM's placement lease, if it has not expired by the spine's time. A container has that of its app VM."""
        return self.claims.holder(PLACEMENT, app_vm_id_of(self.objects.find(VM, vm_id)) or vm_id, self.time_ms())

    def _touch(self, vm_id: str, cell: ObjectState, op: ValidatedOp) -> None:
        self.objects.touch(VM, vm_id, cell)
        self.membership.follow_change(vm_id, op.stamp)

    def place(self, op: ValidatedOp, event: VmClaimed, fence: tuple[int, int]) -> str:
        """Apply `vm.claimed`: grant a node the VM's placement lease."""
        cell = self.objects.find(VM, op.object_id)
        if cell is None:
            return "no such vm"
        if cell.is_deleted:
            return "the vm is deleted"
        own = cell.fields.get("")
        if event.ttl_ms > PLACEMENT_TTL_MS and (own is None or event.ttl_ms > read_spec(own).failover_s * 1000):
            # Otherwise a Byzantine node could keep a VM for a month after its dismissal.
            return "the lease is longer than the vm's owner allows"
        if own is not None and self.placement(op.object_id) is None:
            void = void_claim(cell, read_spec(own), op.node_id, is_upgraded=self.is_upgraded)
            void = void or self.void_volumes(op.object_id, op.node_id, False) or self._void_architecture(cell, op.node_id)
            if void:
                return void
        return self._grant(op, cell, why=event.why, ttl_ms=event.ttl_ms, fence=fence)

    def _grant(self, op: ValidatedOp, cell: ObjectState, *, why: str, ttl_ms: int, fence: tuple[int, int]) -> str:
        void = void_holder(cell, op.node_id) or self.claims.claim(
            PLACEMENT, op.object_id, op.node_id, ttl_ms=ttl_ms, note=why, fence=fence, now_ms=self.time_ms()
        )
        if void:
            return void
        lease = self.placement(op.object_id)
        assert lease is not None
        self.addresses.assign(op.object_id, node_id=op.node_id, is_configured=cell.placed is None)
        previous = op.node_id if cell.placed is None else cell.placed[0]
        if previous != op.node_id and is_lost_with(self.copies.sets.get(op.object_id), previous):
            self.copies.set_head(op.object_id, None)
        if cell.placed is None or previous != op.node_id:
            self._follow_architecture(op, cell)
        if cell.placed is None or cell.placed[3:] != lease.fence:
            # A new grant gets a new fence even for the previous holder, so that fenced resources can tell the two apart.
            cell.placed = (op.node_id, why, op.hlc, *lease.fence)
            keep_status_of(cell, op.node_id)
        self._touch(op.object_id, cell, op)
        return ""

    def _labels_of(self, node_id: str) -> dict[str, str] | None:
        node = self.objects.find(RecordKind.NODE.value, node_id)
        return None if node is None or "" not in node.fields else node.fields[""].read().get("labels", {})

    def _void_architecture(self, cell: ObjectState, node_id: str, *, with_disks: bool = False) -> str:
        """Return why a node cannot run the VM, or "". Its latest holder keeps it, whatever that offers to new VMs."""
        is_holder, labels = cell.placed is not None and cell.placed[0] == node_id, self._labels_of(node_id)
        if is_holder or labels is None or "" not in cell.fields or not self.has_level(Capability.ARCHITECTURES.since):
            return ""
        spec = read_spec(cell.fields[""])
        why = why_cannot_run((running_architecture(spec),) if with_disks else architectures_of(spec), labels)
        return why and f"the node {why}"

    def _follow_architecture(self, op: ValidatedOp, cell: ObjectState) -> None:
        """Let a VM with several images run that of its new holder. The copy of its root disk is of no use there."""
        own, labels = cell.fields.get(""), self._labels_of(op.node_id)
        if own is None or labels is None or not own.read().get("other_images"):
            return
        before, offered = read_spec(own), offered_architecture(labels)
        if offered != running_architecture(before) and offered in architectures_of(before):
            write_spec(own, before, placed_as(before, offered), op.stamp)
            self.copies.set_head(op.object_id, None)

    def _end_placement(self, vm_id: str) -> None:
        if (lease := self.placement(vm_id)) is not None:
            self.claims.release(PLACEMENT, vm_id, lease.owner, now_ms=self.time_ms())

    def confirm_policy(self, op: ValidatedOp, event: VmFailoverConfirmed, fence: tuple[int, int]) -> str:
        """Apply the lease holder's confirmation of a new failover policy."""
        cell, lease = self.objects.find(VM, op.object_id), self.placement(op.object_id)
        if cell is None or "" not in cell.fields or lease is None or lease.owner != op.node_id:
            return "not the holder of the placement"
        before = read_spec(cell.fields[""])
        if before.next_failover != event.policy:
            return "the vm's owner did not request this policy"
        write_spec(cell.fields[""], before, with_policy(before, event.policy), op.stamp)
        # A renewal never shortens a lease, so the holder gets a new one.
        self._end_placement(op.object_id)
        return self._grant(op, cell, why=lease.note, ttl_ms=lease_ttl_ms(event.policy.failover_s), fence=fence)

    def pin(self, op: ValidatedOp, event: VmPinned) -> str:
        """Apply the lease holder's change of the VM's pin."""
        cell, lease = self.objects.find(VM, op.object_id), self.placement(op.object_id)
        if cell is None or "" not in cell.fields or lease is None or lease.owner != op.node_id:
            return "not the holder of the placement"
        if event.pin is Pin.NONE and pin_of(cell) is Pin.PINNED:
            return "the pin is not ending"
        if event.pin is not Pin.NONE and pin_of(cell) is Pin.NONE and self._has_other_host(cell, op.node_id):
            # Otherwise a Byzantine node could turn off the failover of any VM that it holds.
            return "another node could take the vm over"
        cell.fields.pop(PIN_WRITER, None)
        if event.pin is not Pin.NONE:
            cell.fields.setdefault(PIN_WRITER, Fields()).replace(op.node_id, event.pin.value, op.stamp)
        self._touch(op.object_id, cell, op)
        return ""

    def _has_other_host(self, cell: ObjectState, holder: str) -> bool:
        """Whether a member without a sharing policy could host the VM. Only the holder evaluates policies."""
        spec = read_spec(cell.fields[""])
        for node_id in self.objects.cells[RecordKind.NODE.value].keys() - {holder}:
            node = self.objects.find(RecordKind.NODE.value, node_id)
            if node is None or "" not in node.fields or not self.writers.may_write(public_key_of_node(node_id)):
                continue
            shared = node.fields.get(SHARING_WRITER)
            is_open = shared is None or msgspec.convert(shared.read()["sharing"], Sharing).policy == OPEN_POLICY
            record = msgspec.convert({"node_id": node_id} | node.fields[""].read(), NodeRecord)
            if is_open and could_host(record, spec, cell.owner):
                return True
        return False

    def end_trial(self, op: ValidatedOp, event: VmTrialEnded) -> str:
        """Apply the lease holder's verdict on a new definition."""
        cell, lease = self.objects.find(VM, op.object_id), self.placement(op.object_id)
        if cell is None or "" not in cell.fields or lease is None or (lease.owner, lease.fence) != (op.node_id, event.fence):
            return "not the holder of the placement"
        before = read_spec(cell.fields[""])
        if before.trial is None or before.trial.revision != event.revision:
            return "that revision is not on trial"
        after = msgspec.structs.replace(before, trial=None)
        if event.failure:
            times = {"booted_ms": event.booted_ms, "reverted_ms": hlc_ms(op.hlc)}
            after = reverted(before, Revert(revision=event.revision, reason=event.failure, node_id=op.node_id, **times))
        # The previous definition was charged in full, so a full quota cannot prevent a revert.
        refund = -grown_by(before, after)
        self.quotas.refund(cell.owner, objects=0, size_bytes=refund)
        cell.charged -= refund
        write_spec(cell.fields[""], before, after, op.stamp)
        self._touch(op.object_id, cell, op)
        return ""

    def recover_from_point(self, op: ValidatedOp, event: VmRecoveredFromPoint, fence: tuple[int, int]) -> str:
        """Apply the owner's recovery of a VM from a backup point."""
        cell = self.objects.find(VM, op.object_id)
        if cell is None or "" not in cell.fields or cell.is_deleted:
            return "no such vm"
        if event.point.set_id != op.object_id and op.account != cell.owner:
            return "only the owner can restore a vm from another vm's backup"
        void = self.copies.sets.void_source(event.point, owner=cell.owner, only_on=read_spec(cell.fields[""]).only_on)
        if void or event.only_volumes is msgspec.UNSET:
            return void or self.recover(op, VmRecovered(node_id=event.node_id), fence, head=event.point)
        self.replace_volumes(op, event.only_volumes, event.point)
        return ""

    def replace_volumes(self, op: ValidatedOp, names: Collection[str], point: PointRef | None) -> None:
        """Give some of an app VM's volumes the data of a point, or none. Their present files are retained."""
        self.return_volumes(op, names, point)
        spec = self.membership.spec(op.object_id)
        self.copies.follow_return(op.object_id, (name for name in names if name in spec.named_volumes), revision=spec.revision)

    def recover(self, op: ValidatedOp, event: VmRecovered, fence: tuple[int, int], *, head: PointRef | None = None) -> str:
        """Apply the owner's recovery of a VM, which ends its placement and replaces the head of its backup set."""
        cell = self.objects.find(VM, op.object_id)
        if cell is None or "" not in cell.fields or cell.is_deleted:
            return "no such vm"
        if event.disk_id and not event.node_id:
            return "a recovery from retained disks must name their node"
        if event.node_id and (void := void_holder(cell, event.node_id) or self._void_architecture(cell, event.node_id)):
            return void
        before = read_spec(cell.fields[""])
        after = recovered_spec(before, event, fence, signer=op.account)
        is_chosen = event.disk_id or (head is not None and (before.app is None or head.set_id != op.object_id))
        if is_chosen and before.root_revision:
            # The root revision stays, because a lower one would bring back an older root that is still on the disk.
            after = msgspec.structs.replace(after, chosen_revision=before.revision)
        write_spec(cell.fields[""], before, after, op.stamp)
        self._end_placement(op.object_id)
        cell.placed = None
        self.copies.set_head(op.object_id, head)
        keep_status_of(cell, "")
        self._touch(op.object_id, cell, op)
        return ""

    def change(self, op: ValidatedOp, event: VmChange, *, together_with: Callable[[], str] = lambda: "") -> str:
        """Apply a change to a VM's spec.

        Args:
          together_with: applies the operation's part for another VM, and returns its void reason. Both apply, or neither.
        """
        cell = self.objects.find(VM, op.object_id)
        if cell is None or "" not in cell.fields:
            return "no such vm"
        if cell.is_deleted:
            return "the vm is deleted"
        own = cell.fields[""]
        before = read_spec(own)
        try:
            after = changed_spec(before, event, has_live_shares=self.has_level(Capability.LIVE_SHARES.since))
            after = with_default_policy(before, after, is_upgraded=self.is_upgraded)
        except FormationError as exc:
            return exc.message
        if has_volume_inside(after.shares, (volume.path for volume in after.volumes)) and not self.has_level(
            Capability.NESTED_VOLUMES.since
        ):
            return "a volume inside a host folder needs version 0.3.0 on all nodes"
        if len(after.networks) > OLDER_NETWORK_COUNT_MAX and not self.has_level(Capability.MANY_NETWORKS.since):
            # Older nodes give this reason.
            return f"networks: too many ({len(after.networks)})"
        is_own_disk = isinstance(event, VolumeAdded | VolumeRemoved)
        if (op.account != cell.owner or not op.digest) and (void := void_for_manager(before, after, is_own_disk=is_own_disk)):
            return void
        is_restricted = isinstance(event, VmRestricted)
        if is_restricted and (void := void_restriction(cell, after, op.stamp, lease=self.placement(op.object_id))):
            return void
        growth = grown_by(before, after)
        void = self.quotas.charge(cell.owner, objects=0, size_bytes=growth)
        if void:
            return void
        if void := together_with():
            self.quotas.refund(cell.owner, objects=0, size_bytes=growth)
            return void
        cell.charged += growth
        write_spec(own, before, after, op.stamp)
        if isinstance(event, VmCopiesSet):
            store_policies(cell, {}, op.stamp)
        if is_restricted:
            # Also stamp a restriction that is unchanged, so that it supersedes older requests.
            own.replace("only_on", after.only_on, op.stamp)
        lease = self.placement(op.object_id)
        if lease is not None and before.failover_s and not after.failover_s:
            # The holder renews at the pace of the new policy from now on.
            ttl_ms = lease_ttl_ms(after.failover_s)
            self.claims.claim(
                PLACEMENT, op.object_id, lease.owner, ttl_ms=ttl_ms, note=lease.note, fence=lease.fence, now_ms=self.time_ms()
            )
        if after.name != before.name:
            # Withdraw any ownership offer, because its recipient checked the old name for conflicts.
            self.accounts.withdraw(op.object_id)
        self.copies.follow(op.object_id)
        self._touch(op.object_id, cell, op)
        return ""

    def delete(self, op: ValidatedOp, *, retains_disks: bool = False) -> str:
        """Mark a VM as deleted and release its quota, address and placement."""
        cell = self.objects.find(VM, op.object_id)
        if cell is None:
            return "no such vm"
        if cell.is_deleted:
            return "the vm is deleted"
        self.membership.follow_deletion(op.object_id, op.stamp)
        cell.is_deleted = True
        if retains_disks and cell.placed is not None:
            cell.placed = (cell.placed[0], DISKS_RETAINED, *cell.placed[2:])
        self.copies.outlive(op.object_id)
        self.accounts.disown(op.object_id)
        self.addresses.release(op.object_id)
        self.quotas.refund(cell.owner, objects=1, size_bytes=cell.charged)
        self._end_placement(op.object_id)
        self._touch(op.object_id, cell, op)
        return ""

    def forget(self, op: ValidatedOp) -> str:
        """Remove a deleted VM's record once its last lease holder has cleaned up.

        The VM cannot reappear: its id is the digest of its intent, which takes effect only once and expires within ten minutes.
        """
        cell = self.objects.find(VM, op.object_id)
        if cell is not None and cell.is_deleted and cell.placed is not None and cell.placed[0] == op.node_id:
            self.objects.remove(VM, op.object_id)
            self.objects.changed_vms.add(op.object_id)
        return ""

    def claim(self, op: ValidatedOp, event: ClaimEvent, fence: tuple[int, int]) -> str:
        """Apply a generic claim event. Transferring a placement also updates the VM."""
        space, _, key = op.object_id.partition("/")
        now_ms = self.time_ms()
        match event:
            case ClaimMade():
                if space == PLACEMENT:
                    return "a vm's placement can only be claimed with vm.claimed"
                return self.claims.claim(space, key, op.actor, ttl_ms=event.ttl_ms, note=event.note, fence=fence, now_ms=now_ms)
            case ClaimRenewed():
                return self.claims.renew(space, key, op.actor, now_ms=now_ms)
            case ClaimReleased():
                return self.claims.release(space, key, op.actor, now_ms=now_ms)
            case ClaimTransferred():
                if space in SPACES and (
                    SPACES[space].is_of_accounts != event.to.startswith("did:key:") or not self.writers.may_hold(event.to)
                ):
                    return f"{event.to[:64]} cannot hold a claim in this space"
                cell = self.objects.find(VM, key) if space == PLACEMENT else None
                if cell is not None and (void := void_holder(cell, event.to) or self.void_volumes(key, event.to, True)):
                    return void
                if cell is not None and (void := self._void_architecture(cell, event.to, with_disks=True)):
                    return void
                void = self.claims.transfer(space, key, op.actor, to=event.to, fence=fence, now_ms=now_ms)
                if not void and cell is not None:
                    cell.placed = (event.to, HANDED_OVER, op.hlc, *fence)
                    hand_over_status(cell, source=op.node_id, target=event.to)
                    self._touch(key, cell, op)
                return void
        raise AssertionError(f"no handler for the claim operation {op.verb}")

    def hand_over(self, op: ValidatedOp, held: ObjectState) -> None:
        """Update the spec of a VM that has a new owner. Two accounts never share a VM, so a container gets its own."""
        if app_vm_id_of(held):
            self.membership.separate(op.object_id, held, op.stamp)
        if own := held.fields.get(""):
            spec = read_spec(own)
            after = with_default_policy(spec, handed_over(spec), is_upgraded=self.is_upgraded)
            write_spec(own, spec, after, op.stamp)
        self.copies.follow(op.object_id)
        self.objects.touch(VM, op.object_id, held)
