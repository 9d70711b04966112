"""The replicated rules of `core.failover` and `core.model.restriction`: who may be granted a VM's placement.

Pure. Nodes of version 0.1.0 grant any expired placement and never change a default policy. A rule that would make their
state differ therefore applies only from feature level 0.2.0 on, or when the VM's spec already has a field that only
such a cluster can have written.

A restricted VM's latest holder is always a named node, apart from a standby replica without disks: no other node is granted
the placement, and the restriction cannot exclude the holder.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from formation.core.event import VmRecovered
from formation.core.event.jobs import JOB_WRITER
from formation.core.event.pins import PIN_WRITER, Pin
from formation.core.failover import has_default_policy, policy_of
from formation.core.model.copies import CopyPolicy
from formation.core.model.restriction import is_within, permits
from formation.core.spec import Recovery, VmPhase, VmSpec, WhenCutOff
from formation.core.spec.kept_data import is_disposable
from formation.state.crdt import Fields, Stamp
from formation.state.machine.claims import Lease
from formation.state.machine.objects import CONTAINERS_WRITER, ObjectState

# The key of a former holder's status among a VM's fields. No node has this id.
_FORMER_HOLDER = "former"


def void_holder(cell: ObjectState, node_id: str) -> str:
    """Why the VM's owner does not let this node have its placement; empty if the node may have it."""
    return "" if permits(_only_on(cell), node_id) else f"its owner has restricted it to other nodes than {node_id[:64]}"


def void_clone(source: ObjectState | None, only_on: Sequence[str]) -> str:
    """Why a clone with this restriction may not get the disks of `source`; empty if it may."""
    if source is None or is_within(only_on, _only_on(source)):
        return ""
    return "a clone of a restricted vm must be restricted to the same nodes, or to some of them"


def _only_on(cell: ObjectState) -> Sequence[str]:
    own = cell.fields.get("")
    return () if own is None else own.read().get("only_on", ())


def void_restriction(cell: ObjectState, after: VmSpec, stamp: Stamp, *, lease: Lease | None) -> str:
    """Why the VM's restriction may not become that of `after`; empty if it may."""
    current = cell.fields[""].stamp("only_on")
    if current is not None and stamp[0] < current[0]:
        # A node could otherwise withhold an intent that widens the restriction, and submit it after a later one.
        return "the vm's restriction was set by a later request; check the client's clock and try again"
    if cell.placed is None:
        holder = "" if after.recovery is None else after.recovery.node_id
    else:
        holder = "" if lease is None and _is_parked(cell) and is_disposable(after) else cell.placed[0]
    if holder and not permits(after.only_on, holder):
        return f"the vm's disks are on {holder}, which the restriction excludes; move the vm first"
    return ""


def _is_parked(cell: ObjectState) -> bool:
    status = None if cell.placed is None else cell.fields.get(cell.placed[0])
    return status is not None and status.read().get("phase") == VmPhase.STANDBY


def pin_of(cell: ObjectState) -> Pin:
    """Return the pin of the VM's latest placement."""
    fields = cell.fields.get(PIN_WRITER)
    return Pin.NONE if fields is None or cell.placed is None else Pin(fields.read().get(cell.placed[0], Pin.NONE))


def void_claim(cell: ObjectState, spec: VmSpec, claimant: str, *, is_upgraded: Callable[[], bool]) -> str:
    """Why this node may not be granted the VM's placement even if no lease is live; empty if it may."""
    if cell.placed is None:
        target = "" if spec.recovery is None else spec.recovery.node_id
        return "" if target in ("", claimant) else f"its owner is recovering it on {target}"
    holder = cell.placed[0]
    if holder == claimant or (spec.failover_s and pin_of(cell) is Pin.NONE):
        return ""
    if _is_parked(cell):
        # The holder parked this replica, which hands it over.
        return ""
    if spec.failover_s:
        return f"it is pinned: only {holder} may run it, until its owner recovers it"
    if spec.when_cut_off is None and spec.recovery is None and not is_upgraded():
        return ""
    return f"failover is off: only {holder} may run it, until its owner recovers it"


def with_default_policy(before: VmSpec, after: VmSpec, *, is_upgraded: Callable[[], bool]) -> VmSpec:
    """The changed spec, with the policies that the owner left to the defaults following the change."""
    if len(after.volumes) > len(before.volumes) and after.copies is None and is_upgraded():
        after = msgspec.structs.replace(after, copies=CopyPolicy())
    has_gained = len(after.volumes) > len(before.volumes) or len(after.snapshots) > len(before.snapshots)
    if has_gained and has_default_policy(after) and is_upgraded():
        return msgspec.structs.replace(after, failover_s=0)
    old, new = policy_of(before), policy_of(after)
    if (
        after.when_cut_off is None
        and (old.when_cut_off, new.when_cut_off) == (WhenCutOff.RUN, WhenCutOff.STOP)
        and is_upgraded()
    ):
        # A holder that is cut off keeps running the VM until it has confirmed the new default.
        return msgspec.structs.replace(after, when_cut_off=WhenCutOff.RUN, next_failover=after.next_failover or new)
    return after


def recovered_spec(spec: VmSpec, event: VmRecovered, fence: tuple[int, int], *, signer: str) -> VmSpec:
    """The spec after a recovery. The snapshots that `source` and `restore` name stay with the previous disks."""
    recovery = Recovery(fence=fence, signer=signer, node_id=event.node_id, disk_id=event.disk_id)
    return msgspec.structs.replace(spec, recovery=recovery, source="", from_point=None, restore="")


def ready_status(cell: ObjectState) -> Fields | None:
    """Return a status that proves that a VM's guest has been ready, if there is one."""
    return next((fields for writer, fields in sorted(cell.fields.items()) if writer and "boot_ms" in fields.read()), None)


def keep_status_of(cell: ObjectState, node_id: str) -> None:
    """Drop the status that nodes other than `node_id` reported for a VM, and their pin.

    A VM with dependencies keeps one as proof that it has run, because its first boot waits for them without a limit.
    """
    proof = ready_status(cell) if "" in cell.fields and cell.fields[""].read().get("depends_on") else None
    kept: tuple[str, ...] = ("", JOB_WRITER, CONTAINERS_WRITER, node_id)
    if pin_of(cell) is not Pin.NONE:
        kept += (PIN_WRITER,)
    cell.fields = {writer: fields for writer, fields in cell.fields.items() if writer in kept}
    if proof is not None:
        cell.fields[_FORMER_HOLDER] = proof.copy()


def hand_over_status(cell: ObjectState, *, source: str, target: str) -> None:
    """Let a migrated VM keep its status until its new holder reports."""
    if (status := cell.fields.get(source)) is not None:
        cell.fields.setdefault(target, Fields()).merge(status)
    keep_status_of(cell, target)
