"""The write path: validates an intent, appends it to the log, and waits until it takes effect.

A commutative intent is visible once it is certified, but only the final order shows whether any intent was void.
Every node validates every intent again; the checks here only give the user an immediate error. Before it refuses,
the node catches up with the voters, because the intent may build on a write through another node.

A node that is neither a voter nor admitted cannot write. It forwards the signed intent to a voter, so users can use any node.
Retrying with another voter is safe, because a duplicate intent counts once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import msgspec
import structlog
import trio
from msgspec import UNSET

from formation.apps.planning.origins import text_about
from formation.core.app import refuse_clone
from formation.core.codec import decode, encode
from formation.core.errors import (
    ConflictError,
    DecodeError,
    FormationError,
    NotFoundError,
    QuorumError,
    UnavailableError,
    UsageError,
)
from formation.core.event import (
    Event,
    NetworkAttached,
    OpClass,
    OwnershipTransferred,
    RecordKind,
    Topic,
    VmChange,
    VmDesired,
    VmRedefined,
    VmRenamed,
    VmRequested,
    VmRestricted,
    VmSubmitted,
    VmUpdated,
    parse_event,
)
from formation.core.event.apps import AppEvent, AppReleased, check_content
from formation.core.ids import NodeId, TraceId, trace_id_of, vm_id_of
from formation.core.intent import SignedIntent, check_verified_intent, parse_intent
from formation.core.model.vm_networks import DEFAULT_NETWORK, network_key
from formation.core.model.workload.job import check_job
from formation.core.own_names import own_name
from formation.core.spec import Desired, Placement, VmPhase, VmRecord, VmSpec, check_vm_spec
from formation.core.spec.mounts import lacks_bound_mounts
from formation.node.checks.compatibility import ArchitectureChecks, check_service_recovery
from formation.node.checks.containers import check_app_vm_follows, check_layout, check_new_member
from formation.node.checks.early import check_start, check_transfer
from formation.node.checks.restriction import check_clone, check_holder_stays
from formation.node.http.intent_time import LatestIntent
from formation.node.http.route import CLIENT_VERSION_HINT
from formation.node.queries.local import LocalNode
from formation.node.queries.storage import blocking_disk
from formation.node.queries.vms import VmViews
from formation.p2p.limits.rate import Rate
from formation.pack.service import PackService
from formation.state.driver.clocks import CLOCK_HINT
from formation.state.log.op import PlainOp
from formation.state.log.validate import object_id_of
from formation.state.machine.specs.vm_changes import changed_spec
from formation.state.machine.time_steps import FUTURE_VOID
from formation.state.service import Level, Token
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.machine.status import is_retrying
from formation.vmm.machine.verbs import Verb, check_verb
from formation.vmm.service.conditions import Conditions
from formation.vmm.service.explanations import Explanations

PROTOCOL = "/formation/intent/1"
# An intent must fit in one operation. One with a full environment stays below this.
INTENT_SIZE_MAX_BYTES = 64 * 1024
# The state machine treats a generation beyond 63 bits as void.
GENERATIONS = range(1 << 63)
# A VM id, a trace id and a token take about 200 bytes.
RESPONSE_SIZE_MAX_BYTES = 1024
# With a quorum a write takes milliseconds, so tell the user after this long.
EFFECT_TIMEOUT_S = 10.0
# A live voter responds within its own EFFECT_TIMEOUT_S.
VOTER_TIMEOUT_S = EFFECT_TIMEOUT_S + 5.0
# Rate limits for forwarded intents: any peer can send them, and every node remembers each one for half an hour. Ten per second
# is enough for the users of one node.
FORWARDED_PER_MINUTE_MAX = 4096
FORWARDED_PER_NODE_MAX = 600
# Gossip delivers a block within 0.1 s, and sync within a few seconds.
FOLLOW_TIMEOUT_S = 5.0

log = structlog.get_logger(__name__)


class Accepted(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The result of an intent that took effect, encoded as a four-element array."""

    object_id: str
    trace_id: str
    lane: str
    seq: int


class IntentSubmitter:
    """Submits signed intents from the API, and those forwarded by nodes that cannot write."""

    def __init__(
        self,
        local: LocalNode,
        vm_views: VmViews,
        why: Explanations,
        conditions: Conditions,
        reservations: Reservations,
        pack: PackService,
    ) -> None:
        self.latest = LatestIntent()
        self._local = local
        self._vm_views = vm_views
        self._why = why
        self._conditions = conditions
        self._reservations = reservations
        self._architectures = ArchitectureChecks(local.state, pack)
        self._state = local.state
        self._forward_rate = Rate(count_max=FORWARDED_PER_MINUTE_MAX, per_key_max=FORWARDED_PER_NODE_MAX)
        local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=INTENT_SIZE_MAX_BYTES)

    async def submit(self, raw: bytes) -> Accepted:
        """Parse an intent and submit it. Raises like `submit_parsed`."""
        return await self.submit_parsed(parse_submitted(raw))

    async def submit_parsed(
        self, signed: SignedIntent, *, is_skipped: Callable[[SignedIntent], bool] | None = None
    ) -> Accepted:
        """Validate a signed intent, write or forward it, and wait until it takes effect.

        Args:
          is_skipped: tells whether the intent succeeds without a write. Its token is then empty.

        Raises:
          UsageError: the intent is malformed.
          DeniedError, ConflictError, NotFoundError: the intent would be void, or turned out to be.
          QuorumError: the intent was stored, but no quorum confirmed it in time.
          UnavailableError: this node cannot write and cannot reach a voter.
        """
        now_ms = self._local.now_ms()
        check_verified_intent(signed, is_genuine=self._state.replica.intent_holds(signed), now_ms=now_ms)
        try:
            return await self._submit_verified(signed, is_skipped, now_ms=now_ms)
        except FormationError as error:
            error.message = self._rejection_text(signed, error.message)
            raise

    def _rejection_text(self, signed: SignedIntent, text: str) -> str:
        """The rules of the replicated state give the same reasons in every release, and so with stored names."""
        view, owner = self._state.view, signed.account_id
        vm = view.vm(signed.intent.object_id)
        specs = (vm.spec, self._local.enclosing_vm(vm).spec) if vm is not None and vm.owner == owner else ()
        volumes = [each.name for each in view.volumes() if each.owner == owner]
        vms = [each.spec.name for each in view.vms() if each.owner == owner]
        return text_about(text, specs, partial(self._local.origins, owner), vms=vms, volumes=volumes)

    async def _submit_verified(
        self, signed: SignedIntent, is_skipped: Callable[[SignedIntent], bool] | None, *, now_ms: int
    ) -> Accepted:
        if self._is_repeated_step(signed) or (is_skipped is not None and is_skipped(signed)):
            return Accepted(object_id=object_id_of(signed), trace_id=trace_id_of(signed.digest), lane="", seq=0)

        await self._state.clocks.follow_step()

        def check() -> tuple[str, TraceId, tuple[Topic, PlainOp] | None]:
            return *self._check_intent(signed), self._state.prepare_intent(signed) if self._state.status().may_write else None

        object_id, trace_id, prepared = await self._state.checked(check, is_write=True)
        self.latest.note(signed.account_id, signed.intent.created_ms, now_ms=now_ms)
        if prepared is None:
            return await self._forward(signed.signed.raw)
        token = await self._in_time(partial(self._state.append_op, *prepared, Level.FINAL))
        return Accepted(object_id=object_id, trace_id=trace_id, lane=token.lane, seq=token.seq)

    def _is_repeated_step(self, signed: SignedIntent) -> bool:
        """Whether a runner has missed the response to an intent. Its turn or its scope may not allow the same step again."""
        view, owner = self._state.view, signed.account_id
        is_repeated = self._state.has_acted(signed) and signed.intent.key not in view.account_keys(owner)
        return is_repeated and any(each.owner == owner for each in view.workflows())

    async def write_event(self, event: Event, object_id: str) -> Token:
        """Write an event as this node, and wait until it takes effect.

        Raises:
          QuorumError: no quorum confirmed the event in time.
          ConflictError: the event is void.
          FormationError: the state service rejected the event.
        """
        return await self._in_time(partial(self._state.append_event, event, object_id, level=level_of(event)))

    async def _in_time(self, write: Callable[[], Awaitable[Token]]) -> Token:
        with trio.move_on_after(EFFECT_TIMEOUT_S) as scope:
            try:
                token = await write()
            except ConflictError as exc:
                if exc.message != FUTURE_VOID:
                    raise
                raise ConflictError(f"nothing was written: {exc.message}", hint=CLOCK_HINT) from exc
        if not scope.cancelled_caught:
            return token
        if disk := blocking_disk(self._local, self._conditions):
            raise QuorumError(f"the write is not confirmed, because {disk.text}", hint=disk.hint)
        status = self._state.status()
        online = sum(voter.is_online for voter in status.voters)
        if online >= status.quorum_size:
            await self._state.clocks.compare()
            if problem := self._state.clocks.problem():
                raise QuorumError(f"the write is stored on this node, but is not final: {problem.text}", hint=problem.hint)
            raise QuorumError(
                f"the write is stored on this node, but was not confirmed by {status.quorum_size} voters within "
                f"{EFFECT_TIMEOUT_S:.0f} s, although {online} of {len(status.voters)} are online",
                hint=("the write takes effect without a retry; check this host's clock and the voters' load: formation status"),
            )
        raise QuorumError(
            f"the write is stored on this node, but only {online} of {len(status.voters)} voters are online and "
            f"{status.quorum_size} are needed",
            hint="the write takes effect when the quorum is restored: formation status",
        )

    def _check_intent(self, signed: SignedIntent) -> tuple[str, TraceId]:
        """Validate an intent early. Return its object id and its trace id."""
        try:
            event = parse_event(signed.intent.verb, signed.intent.body)
        except DecodeError as exc:
            raise UsageError(exc.message, hint=CLIENT_VERSION_HINT) from exc
        if isinstance(event, VmRequested | VmDesired) and event.generation not in GENERATIONS:
            raise UsageError(
                f"generation: {event.generation} is out of range",
                hint="increase the VM's generation by one for each start or stop",
            )
        if isinstance(event, VmDesired) and event.boot_generation not in range(event.generation + 1):
            raise UsageError(
                f"boot_generation: {event.boot_generation} is out of range", hint="use a value from 0 to generation"
            )
        if isinstance(event, VmDesired) and event.restore and _verb_of(event) is not Verb.RESTART:
            raise UsageError(
                "restore is only valid in a restart", hint="set boot_generation = generation and desired = running"
            )
        if isinstance(event, VmDesired) and event.maintenance_generation is not UNSET and not _is_valid_maintenance(event):
            raise UsageError(
                "maintenance_generation is only valid in a start without a snapshot",
                hint="set maintenance_generation = generation and desired = running",
            )
        view = self._state.view
        event = view.translated(event, signed.intent.object_id, signed.account_id)
        if not self._state.has_acted(signed):
            for object_id, part in view.parts_of(event, signed.intent.object_id).items():
                self._check_part(part, object_id, signed.account_id)
            check_service_recovery(self._local, event, signed.intent.object_id)
            if isinstance(event, AppEvent):
                self._check_app(event, signed.account_id)
        if not isinstance(event, VmRequested):
            vm = view.vm(signed.intent.object_id, Level.CERTIFIED) if signed.intent.object_id.startswith("vm-") else None
            if vm is not None and isinstance(event, VmDesired):
                check_app_vm_follows(self._local, vm, event, signed.account_id)
            if vm is not None and isinstance(event, VmDesired) and vm.owner == signed.account_id:
                self._check_verb(vm, event)
            if vm is not None and isinstance(event, OwnershipTransferred) and event.to == signed.account_id:
                # If two of an account's VMs had the same name, the name would resolve to the older one.
                hint = f"rename your own VM first: formation vm rename {vm.spec.name} NAME"
                self._check_name(vm.spec.name, vm.vm_id, signed.account_id, hint=hint)
                if view.heir(vm.vm_id) == event.to:
                    check_transfer(self._local, self._reservations, vm, event.to)
            # Only an account registration may omit the object id, which is then the account itself.
            trace_id = TraceId(vm.trace_id) if vm else trace_id_of(signed.digest)
            return signed.intent.object_id or signed.account_id, trace_id
        vm_id = vm_id_of(signed.digest)
        spec = check_vm_spec(event.spec)
        if spec.job is not None:
            check_job(spec.job)
        if lacks_bound_mounts(spec):
            raise _no_mounts(spec.name)
        self._check_name(spec.name, vm_id, signed.account_id)
        self._check_networks(spec.networks, signed.account_id)
        check_clone(self._local, spec)
        if spec.app is not None and not spec.clone_of:
            refuse_clone(view.app(signed.account_id, spec.app.app), "given further VMs")
        if view.vm(vm_id) is None:
            check_new_member(self._local, spec, signed.account_id)
        if spec.runs_in_id:
            self._check_ports(vm_id, spec, view.claim(spec.runs_in_id))
        if spec.from_point is not None and view.vm(vm_id) is None:
            backups = self._state.replica.state.backups
            if void := backups.void_source(spec.from_point, owner=signed.account_id, only_on=spec.only_on):
                raise ConflictError(f"cannot create {own_name(spec.name)}: {void}", hint="formation backup list")
        self._architectures.check_images(spec)
        return vm_id, trace_id_of(signed.digest)

    def _check_app(self, event: AppEvent, owner: str) -> None:
        """Reject an event that consensus would void, and a release that could not be applied, which consensus does not read."""
        self._state.view.check_app(event, owner)
        if isinstance(event, AppReleased):
            try:
                content = event.content
            except DecodeError as exc:
                raise UsageError(exc.message, hint=CLIENT_VERSION_HINT) from exc
            check_content(content)
            # An older client sees no seal, and would add services without one.
            refuse_clone(self._state.view.app(owner, event.name), "deployed again")
            check_layout(self._local, event, owner)

    def _check_verb(self, vm: VmRecord, event: VmDesired) -> None:
        """Reject a start, stop or pause that is invalid in the VM's phase. A resubmitted intent passes, since it
        counts once.
        """
        if event.generation <= vm.spec.generation:
            return
        enclosing = self._local.enclosing_vm(vm)
        if event.restore and event.restore not in {snapshot.name for snapshot in vm.status.snapshots}:
            raise NotFoundError(
                f"{own_name(vm.spec.name)} has no snapshot {event.restore!r}", hint=f"formation vm snapshot list {vm.spec.name}"
            )
        verb = _verb_of(event)
        if vm.spec.job is not None and verb is Verb.PAUSE:
            raise ConflictError(f"cannot pause {own_name(vm.spec.name)}: it is a job", hint=f"formation vm stop {vm.spec.name}")
        if event.maintenance_generation is not UNSET or (vm.spec.is_in_maintenance and verb is not Verb.PAUSE):
            # Maintenance can begin and end in any phase, like a restart.
            verb = Verb.RESTART
        if vm.spec.job is not None and vm.spec.job.schedule:
            # These suspend and resume the schedule, whatever the phase, and need no memory.
            return
        # A VM whose desired state is not running may be started in any phase, even if it was never placed.
        # So may one that its node keeps retrying, which ends the backoff.
        phase, is_to_run = self._vm_views.phase(vm)[0], vm.spec.desired is Desired.RUNNING
        may_start = verb is Verb.START and (not is_to_run or is_retrying(vm.status))
        # One whose service has ended may be stopped, so that it does not boot again at its next change.
        may_stop = verb is Verb.STOP and is_to_run and phase is VmPhase.STOPPED
        if not (may_start or may_stop):
            check_verb(verb, phase, name=vm.spec.name)
        if event.desired is Desired.RUNNING:
            check_start(self._local, self._why, self._reservations, enclosing)
        if verb is Verb.PAUSE and vm.status.generation < vm.spec.generation:
            # The VM may be about to stop for a restart, which would leave no memory to keep.
            raise ConflictError(
                f"cannot pause {own_name(vm.spec.name)}: an earlier request is still in progress",
                hint=f"formation vm wait {vm.spec.name}",
            )

    def _check_part(self, event: Event, object_id: str, account: str) -> None:
        """Check what an intent asks of one object."""
        view = self._state.view
        view.check_volumes(event, object_id, account)
        self._architectures.check_recovery(event, object_id)
        if isinstance(event, VmChange) and (vm := view.vm(object_id)) is not None:
            self._check_change(vm, event)

    def _check_change(self, vm: VmRecord, event: VmChange) -> None:
        """Reject a change that consensus would void, or that exceeds the capacity of the VM's node."""
        spec = changed_spec(vm.spec, event)
        if spec.job is not None and spec.job != vm.spec.job:
            check_job(spec.job)
        self._architectures.check_images(spec, before=vm.spec)
        if isinstance(event, VmRedefined) and lacks_bound_mounts(spec) and not lacks_bound_mounts(vm.spec):
            raise _no_mounts(spec.name)
        if isinstance(event, VmUpdated | VmRedefined):
            self._check_ports(vm.vm_id, spec, vm.placement)
        if isinstance(event, VmRestricted):
            check_holder_stays(self._local, vm, event.only_on)
        elif isinstance(event, VmRenamed):
            self._check_name(spec.name, vm.vm_id, vm.owner)
        elif isinstance(event, NetworkAttached):
            self._check_networks((event.name,), vm.owner)
        elif not spec.runs_in and (lack := self._why.capacity_shortfall(vm, spec)):
            assert vm.placement is not None
            raise ConflictError(
                f"node {self._local.node_name(vm.placement.node_id)} lacks the capacity for this change: {lack}",
                hint=(
                    f"formation vm why {spec.name} shows each node's free capacity; formation vm migrate {spec.name} "
                    "moves the VM"
                ),
            )

    def _check_ports(self, vm_id: str, spec: VmSpec, placement: Placement | None) -> None:
        """Reject a fixed host port that another VM on the same node already publishes."""
        wanted = {(port.transport, port.host_port) for port in spec.host_ports if port.host_port}
        if not wanted or placement is None:
            return
        for other in self._state.view.vms():
            if other.vm_id == vm_id or other.placement is None or other.placement.node_id != placement.node_id:
                continue
            for transport, number in sorted(wanted & {(port.transport, port.host_port) for port in other.spec.host_ports}):
                raise ConflictError(
                    f"another VM on the same node already publishes port {number}/{transport}",
                    hint=f"choose another port, or move the VM: formation vm migrate {spec.runs_in or spec.name}",
                )

    def _check_name(self, name: str, vm_id: str, owner: str, *, hint: str = "") -> None:
        for vm in self._state.view.vms():
            if vm.owner == owner and vm.spec.name == name and vm.vm_id != vm_id:
                hint = hint or f"choose another name, or run formation vm delete {name}"
                raise ConflictError(f"a VM named {name!r} already exists", hint=hint)

    def _check_networks(self, names: Iterable[str], owner: str) -> None:
        for name in names:
            if name != DEFAULT_NETWORK and self._state.view.value(owner, network_key(name)) is None:
                raise NotFoundError(f"network {name} does not exist", hint=f"formation net create {name}")

    async def _forward(self, raw: bytes) -> Accepted:
        """Forward an intent to each voter in turn, online ones first. A voter's rejection is final."""
        voters = sorted(self._state.status().voters, key=lambda voter: not voter.is_online)
        for voter in voters:
            try:
                with trio.fail_after(VOTER_TIMEOUT_S):
                    response = await self._local.p2p.request(
                        NodeId(voter.node_id), PROTOCOL, raw, response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES
                    )
                accepted = decode(response, Accepted)
            except (UnavailableError, DecodeError, trio.TooSlowError) as exc:
                log.info("door.voter_failed", voter=voter.name, reason=str(exc))
                continue
            await self._follow(Token(lane=accepted.lane, seq=accepted.seq))
            return accepted
        raise UnavailableError(
            "this node is not admitted to write, and cannot reach a voter to forward the intent to",
            hint="check the voters with formation status, then try again",
        )

    async def _follow(self, token: Token) -> None:
        """Wait briefly for the write to reach this node, so that the caller's next read sees it. A timeout is not an error."""
        try:
            with trio.move_on_after(FOLLOW_TIMEOUT_S):
                await self._state.wait_final(token)
        except UsageError as exc:
            log.warning("door.odd_token", reason=exc.message)

    async def _serve(self, caller: NodeId, raw: bytes) -> bytes:
        if not self._state.status().may_write:
            raise UnavailableError("this node is not admitted to write", hint="send the intent to a voter")
        if not self._forward_rate.take(caller, now_s=trio.current_time()):
            raise UnavailableError("rate limit for forwarded intents exceeded", hint="try again in a minute")
        return encode(await self.submit(raw))


def _no_mounts(name: str) -> ConflictError:
    return ConflictError(
        f"{own_name(name)} would start without its bind-mounted data", hint="upgrade the client to version 0.3.0"
    )


def _is_valid_maintenance(event: VmDesired) -> bool:
    return event.maintenance_generation == event.generation and event.desired is Desired.RUNNING and not event.restore


def _verb_of(event: VmDesired) -> Verb:
    match event.desired:
        case Desired.STOPPED:
            return Verb.STOP
        case Desired.PAUSED:
            return Verb.PAUSE
        case Desired.RUNNING:
            return Verb.RESTART if event.boot_generation == event.generation else Verb.START


def level_of(event: Event) -> Level:
    """Return the level at which an event takes effect."""
    # Only the final order decides which of two VMs gets a named volume, and whether an image fits the quota.
    has_named_volumes = isinstance(event, VmSubmitted) and bool(event.named_volumes)
    needs_order = event.op_class is OpClass.ORDERED or has_named_volumes or event.record is RecordKind.IMAGE
    return Level.FINAL if needs_order else Level.CERTIFIED


def parse_submitted(raw: bytes) -> SignedIntent:
    """Parse a caller's intent without verifying its signature. Raises `UsageError`."""
    try:
        return parse_intent(raw)
    except DecodeError as exc:
        raise UsageError(f"invalid intent: {exc.message}", hint="schemas/core.cddl defines the intent format") from exc
