"""Checks a client's write before it is queued, so that the client gets an error and not a void operation."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from formation.core.clock import NS_PER_MS, STEP_MS_MIN, Clock, hlc_ms
from formation.core.errors import (
    ConflictError,
    DecodeError,
    DeniedError,
    NotFoundError,
    QuorumError,
    UsageError,
)
from formation.core.event import Event, Topic, ValuePut, VmDeleted, VmDesired, VmRequested, event_fields, parse_event
from formation.core.event.copies import BackupEvent
from formation.core.event.workflows import WorkflowEvent
from formation.core.ids import NodeId
from formation.core.intent import SignedIntent, check_verified_intent, is_timely, parse_intent
from formation.core.spec import VmSpec, check_vm_spec
from formation.core.units import format_duration
from formation.state.change_feed import Level
from formation.state.driver.clocks import CLOCK_HINT
from formation.state.log.op import PlainOp, delegated_op, event_op, intent_op
from formation.state.log.validate import account_of, check_event, object_id_of, validate_intent
from formation.state.machine.accounts import NOT_CURRENT_KEY, Actor
from formation.state.machine.apply import NO_SUCH_OBJECT
from formation.state.machine.objects import ObjectState
from formation.state.machine.workflows.authority import OUT_OF_SCOPE
from formation.state.replica.pending_writes import WriteRequest
from formation.state.replica.replica import Replica


class WriteChecks:
    """Validates writes against the replica's current state. `was_carried` tells whether an intent is in a recent block."""

    def __init__(self, node_id: NodeId, clock: Clock, was_carried: Callable[[bytes], bool]) -> None:
        self._node_id, self._clock, self._was_carried = node_id, clock, was_carried

    def check_intent(self, replica: Replica, signed: SignedIntent) -> tuple[Event, str]:
        """Run the checks that every node will repeat; return the event and its object id. Raises as `append_intent` does."""
        now_ms = self._clock.now_ns() // NS_PER_MS
        check_verified_intent(signed, is_genuine=replica.intent_holds(signed), now_ms=now_ms)
        try:
            event = validate_intent(signed, at_ms=now_ms, intent_holds=lambda _: True)
            object_id = object_id_of(signed)
            check_event(event, object_id=object_id, node_id=self._node_id, account=signed.account_id)
        except DecodeError as exc:
            raise UsageError(
                f"invalid intent: {exc.message}", hint="check that the client and the node run the same version"
            ) from exc
        _check_fields(replica, event)
        self._check_target(replica, signed, event, object_id)
        self._check_time(replica, signed, event, object_id, now_ms)
        if isinstance(event, VmDesired):
            _check_order(replica, signed, event, object_id)
        return event, object_id

    def _check_time(self, replica: Replica, signed: SignedIntent, event: Event, object_id: str, now_ms: int) -> None:
        """Reject an intent that would be void, or lose to an earlier write, because this node's clock is behind."""
        ahead_ms = hlc_ms(replica.lanes.next_hlc(now_ms * NS_PER_MS))
        if is_timely(signed.intent, at_ms=ahead_ms):
            cell = replica.state.final_cell(event.record, object_id) if isinstance(event, ValuePut | VmDesired) else None
            if (ahead_ms := later_write_ms(cell, signed)) <= now_ms + STEP_MS_MIN:
                return
        raise QuorumError(
            f"nothing was written: an earlier write is dated {format_duration((ahead_ms - now_ms) / 1000)} ahead of this "
            "node's clock",
            hint=f"{CLOCK_HINT}; formation doctor compares the clocks",
        )

    def _check_target(self, replica: Replica, signed: SignedIntent, event: Event, object_id: str) -> None:
        state, account = replica.state, signed.account_id
        actor = Actor(node_id=self._node_id, account_id=account, key=signed.intent.key)
        void = state.authorise(actor, event, object_id)
        if isinstance(event, VmRequested):
            check_vm_spec(msgspec.convert(event_fields(event), VmSpec))
            same = [vm for vm in replica.view.vms(Level.OBSERVED) if vm.owner == account and vm.spec.name == event.name]
            if any(vm.vm_id != object_id for vm in same):
                raise ConflictError(
                    f"you already have a vm named {event.name!r}",
                    hint=f"choose another name, or run: formation vm delete {event.name}",
                )
        # A backup set has the id of its VM, but outlives it.
        is_about_vm = object_id.startswith("vm-") and not isinstance(event, VmRequested | BackupEvent)
        if is_about_vm:
            owner = replica.view.owner(object_id, Level.OBSERVED)
            is_deleted = owner == account and replica.view.vm_is_deleted(object_id, Level.OBSERVED)
            if is_deleted and isinstance(event, VmDeleted) and self._was_carried(signed.digest):
                # A retry of the same intent, whose sender missed the first response.
                return
            if owner is None or is_deleted:
                raise NotFoundError(f"vm {object_id} not found", hint="formation vm list")
        if void == NO_SUCH_OBJECT and is_about_vm and owner == account:
            # The account owns the VM, but its creation is not final yet.
            return
        if void.startswith(OUT_OF_SCOPE):
            raise DeniedError(void, hint="run the command again, so that it plans with the app as it is now")
        if void and void != NOT_CURRENT_KEY and is_about_vm:
            raise DeniedError(
                f"vm {object_id} belongs to another account: {void}", hint="formation key list shows your accounts"
            )
        if void:
            raise DeniedError(f"{event.verb}: {void}", hint="formation account show lists the account's current key")
        if isinstance(event, WorkflowEvent) and not state.intents.has_acted(signed.digest):
            state.workflows.changed(event, account, actor)

    def check_request(self, replica: Replica, request: WriteRequest) -> tuple[Topic, PlainOp]:
        """Validate and authorise a client's write; return its topic and operation."""
        if request.intent is not None:
            try:
                signed = parse_intent(request.intent)
            except DecodeError as exc:
                raise UsageError(f"malformed intent: {exc.message}", hint="schemas/core.cddl defines the format") from exc
            event, object_id = self.check_intent(replica, signed)
            return event.topic, intent_op(signed, object_id, op_class=event.op_class)
        account = "" if request.account is None else account_of(request.account)
        try:
            event = parse_event(request.verb, request.body)
            check_event(event, object_id=request.object_id, node_id=self._node_id, account=account)
        except DecodeError as exc:
            raise UsageError(f"{request.verb[:40]}: {exc.message}", hint="schemas/core.cddl lists the events") from exc
        _check_fields(replica, event)
        actor = Actor(node_id=self._node_id, account_id=account, is_delegated=bool(account))
        state = replica.state
        void = state.accounts.authorise(actor, event, request.object_id, state.time_ms)
        if void:
            raise DeniedError(f"{event.verb}: {void}", hint="let the node write for the account: formation account delegate")
        if request.account is not None:
            return event.topic, delegated_op(event, request.object_id, account=request.account)
        return event.topic, event_op(event, request.object_id)


def later_write_ms(cell: ObjectState | None, signed: SignedIntent) -> int:
    """Return the time of the write to a value or a VM's generation to which an intent would lose; 0: there is none."""
    if cell is None:
        return 0
    own = cell.fields.get("")
    held = own.stamp("generation") if own is not None else cell.value.stamp() if cell.value else None
    return hlc_ms(held[0]) if held is not None and held > signed.stamp else 0


def _check_order(replica: Replica, signed: SignedIntent, event: VmDesired, vm_id: str) -> None:
    """Reject a start or stop that follows the VM's last one, but is dated before it.

    It would lose without an error, except in `maintenance_generation`, which would then keep a later start from its service.
    """
    vm, cell = replica.view.vm(vm_id, Level.CERTIFIED), replica.state.cell(event.record, vm_id)
    if vm is None or event.generation <= vm.spec.generation:
        return
    if later_ms := later_write_ms(cell, signed):
        ahead = format_duration((later_ms - signed.intent.created_ms) / 1000)
        raise QuorumError(
            f"nothing was written: the last request for {vm.spec.name} is dated {ahead} after this one",
            hint="try again after that time, and compare the clocks of the machines that sent them: timedatectl",
        )


def _check_fields(replica: Replica, event: Event) -> None:
    """Raise `ConflictError` if some member knows the event's verb, but not all of its fields."""
    if event.needed_release != event.since:
        replica.view.check_known(event)
