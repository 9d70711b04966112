"""Target side of live migration. `Migration` is the source side, and its module describes the protocol.

A node accepts a VM only from the lease holder in its own view of the state, and data streams must present a token that only the
holder received. The transferred memory and device state are untrusted, so a sandboxed hypervisor process reads them.

The VM's capacity is reserved as soon as the offer is accepted. Until this node acknowledges the complete transfer, losing the
holder's stream aborts the migration. After that, the `Reconciler` resumes the VM if the lease transfer becomes final, or
removes the copy once the VM is known to belong to another node.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial

import msgspec
import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, DeniedError, FormationError, HostError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.workload.gate import Gate, gate_of, gates_of
from formation.core.spec import Desired, Placement, VmRecord
from formation.core.spec.sealing import is_offline
from formation.net.service import NetService
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import Pack, State, Streams
from formation.vmm.devices.boot_request import boot_digest, boot_request
from formation.vmm.devices.ceiling import ceiling_of
from formation.vmm.eviction import stopped_move_hint
from formation.vmm.hypervisor.interface import BootedVm, Hypervisor
from formation.vmm.leases import Leases
from formation.vmm.ledger import Ledger, LedgerEntry
from formation.vmm.migration.moves import ASK_AFTER_S, IncomingVm, Moves
from formation.vmm.migration.preflight import FRAME_TIMEOUT_S, Preflight, hypervisor_mismatch
from formation.vmm.migration.seeding import SEED_CHANNEL, serve_seed
from formation.vmm.migration.source import MOVE_S_MAX
from formation.vmm.migration.stall_detector import MonitoredStream
from formation.vmm.migration.wire import (
    ASK_PROTOCOL,
    DATA_PROTOCOL,
    FRAME_SIZE_MAX_BYTES,
    PROTOCOL,
    Channel,
    Offer,
    PlacementRef,
    TransferDone,
)

log = structlog.get_logger(__name__)

# Each migration can saturate this node's bandwidth and disk.
ARRIVAL_COUNT_MAX = 4
ARRIVAL_PER_PEER_MAX = 2
# Offers that are not validated yet. Any peer can send one, so they do not use migration slots.
OFFER_COUNT_MAX = 64
# One channel for memory, and one per disk.
CHANNEL_COUNT_MAX = 32
ASK_TIMEOUT_S = 5.0
# Margin past a lease's end by the local clock. After it, any final operation expires the lease.
LAPSE_MARGIN_MS = 2_000
GIVE_UP_S_MAX = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationResult:
    """The result of a migration to this node."""

    vm: BootedVm | None
    """None if the memory was lost and only the disks arrived."""
    holder: NodeId
    """The source node."""
    took_ms: int
    stood_ms: int
    handed_ms: int
    """The part of the downtime between this node's acknowledgement and the resume."""


@dataclass(eq=False, repr=False, kw_only=True)
class MigrationTarget:
    """Receives running VMs from other nodes."""

    node_id: NodeId
    state: State
    pack: Pack
    net: NetService
    streams: Streams
    hypervisor: Hypervisor
    ledger: Ledger
    moves: Moves
    leases: Leases
    copies: Copies
    clock: Clock
    apply_firewalls: Callable[[], Awaitable[None]]
    """Returns once the mesh and the LAN links enforce the present state."""
    lack: Callable[[VmRecord], str]
    """Returns why this node cannot take a VM now; empty if it can."""
    schedule: Callable[[str, float], None]
    """Requests a reconciliation of a VM after a number of seconds."""

    def __post_init__(self) -> None:
        self._offers = Slots(count_max=OFFER_COUNT_MAX, per_peer_max=ARRIVAL_COUNT_MAX)
        self._slots = Slots(count_max=ARRIVAL_COUNT_MAX, per_peer_max=ARRIVAL_PER_PEER_MAX)
        self._channels = Slots(count_max=ARRIVAL_COUNT_MAX * CHANNEL_COUNT_MAX, per_peer_max=CHANNEL_COUNT_MAX)
        self._preflight = Preflight(
            node_id=self.node_id,
            state=self.state,
            pack=self.pack,
            streams=self.streams,
            hypervisor=self.hypervisor,
            moves=self.moves,
            check_room=self._check_room_and_ports,
        )
        self.streams.serve_stream(PROTOCOL, self._serve)
        self.streams.serve_stream(DATA_PROTOCOL, self._serve_channel, is_bulk=True)

    # --- steps ---

    async def _close_gate(self, record: VmRecord) -> None:
        """Apply a gate that this node may have learned of only together with the lease."""
        if gate_of(record, gates_of(self.state.view.workflows())) is not Gate.OPEN:
            await self.apply_firewalls()
            await self.hypervisor.apply_gate(record.vm_id)

    async def take(self, record: VmRecord) -> MigrationResult:
        """Resume a migrated VM whose lease this node now holds.

        Raises:
          HostError: the guard's deadline cannot be written; nothing has changed.
        """
        # The guard still has the deadline for the transfer. It needs the lease's deadline before the guest runs, because this
        # node may crash at any moment and another node starts the VM when the lease expires.
        runs_until_s = self.leases.runs_until_s(record.vm_id)
        self.hypervisor.extend_lease(record.vm_id, runs_until_s)
        await self._close_gate(record)
        coming, held = self.moves.incoming.pop(record.vm_id, None), self.ledger.get(record.vm_id)
        assert held is not None
        self.leases.expect_no_more(record.vm_id)
        vm: BootedVm | None = None
        try:
            if coming is not None and coming.arrival is not None:
                vm = await coming.arrival.take()
            elif (vm := await self.hypervisor.adopt_vm(record.vm_id)) is not None:
                # The VM arrived before this node restarted.
                self.hypervisor.extend_lease(record.vm_id, runs_until_s)
                if vm.is_paused:
                    await vm.resume()
        except HostError as exc:
            log.error("vm.memory_lost", vm_id=record.vm_id, reason=exc.message)
        whole = coming.whole if coming is not None else None
        stands_ms = int((trio.current_time() - coming.whole_s) * 1000) if coming is not None and whole is not None else 0
        return MigrationResult(
            vm=vm,
            holder=NodeId(held.comes_from),
            took_ms=(whole.took_ms if whole is not None else 0) + stands_ms,
            stood_ms=(whole.stood_ms if whole is not None else 0) + stands_ms,
            handed_ms=stands_ms,
        )

    async def query_source(self, record: VmRecord) -> None:
        """Ask the source whether it keeps a VM that is paused here, and remove the copy if so.

        Raises:
          UnavailableError: the outcome is not known yet.
        """
        placement = record.placement
        assert placement is not None
        if await self._is_kept(record.vm_id, placement):
            log.info("vm.stayed", vm_id=record.vm_id, holder=placement.node_id)
            await self.hypervisor.remove_vm(record.vm_id)
            await self.drop(record.vm_id)
            return
        if self.clock.now_ns() // NS_PER_MS > placement.expires_ms + LAPSE_MARGIN_MS:
            # Consensus time advances only with writes, so write something to let the lease expire.
            await self.leases.confirm(record.vm_id)
        raise UnavailableError(
            "the outcome of the migration is not known yet", hint="check for a quorum with: formation status"
        )

    async def drop(self, vm_id: str) -> None:
        """Abort an incoming migration. The caller removes the VM's directory and ports. Raises `HostError`."""
        coming = self.moves.incoming.get(vm_id)
        if coming is not None:
            coming.scope.cancel()
            await coming.ended.wait()
            await self._end(vm_id, coming)
        await self._await_no_more(vm_id)

    async def _await_no_more(self, vm_id: str) -> None:
        held = self.ledger.get(vm_id)
        if held is not None and held.comes_from:
            await self.ledger.add(vm_id, msgspec.structs.replace(held, comes_from=""))

    async def _end(self, vm_id: str, coming: IncomingVm) -> None:
        if self.moves.incoming.get(vm_id) is not coming:
            return
        if coming.arrival is not None:
            await coming.arrival.give_up()
        self.leases.expect_no_more(vm_id)
        self.moves.incoming.pop(vm_id, None)

    async def _is_kept(self, vm_id: str, placement: Placement) -> bool:
        height, index = placement.fence
        try:
            with trio.fail_after(ASK_TIMEOUT_S):
                response = await self.streams.request(
                    NodeId(placement.node_id),
                    ASK_PROTOCOL,
                    encode(PlacementRef(vm_id, height, index)),
                    response_size_max_bytes=FRAME_SIZE_MAX_BYTES,
                )
            return decode(response, bool)
        except (FormationError, trio.TooSlowError) as exc:
            log.info("vm.holder_silent", vm_id=vm_id, holder=placement.node_id, reason=str(exc))
            return False

    # --- requests from the source ---

    async def _serve(self, caller: NodeId, stream: ByteStream) -> None:
        try:
            with self._offers.take(caller):
                with trio.fail_after(FRAME_TIMEOUT_S):
                    offer = decode(await receive_frame(stream, size_max_bytes=FRAME_SIZE_MAX_BYTES), Offer)
                record = await self._preflight.find(caller, offer.hold)
            with self._slots.take(caller):
                self._check(record, offer)
                await self._receive(caller, record, offer, stream)
        except FormationError as exc:
            log.info("vm.not_received", holder=caller, reason=exc.message)
            with trio.move_on_after(FRAME_TIMEOUT_S):
                await stream.send_all(encode_error(exc))
        except trio.TooSlowError:
            log.info("vm.not_received", holder=caller, reason="timed out waiting for the migration offer")

    def _check(self, record: VmRecord, offer: Offer) -> None:
        if mismatch := hypervisor_mismatch(offer.hypervisor, self.hypervisor.capabilities):
            raise ConflictError(mismatch, hint=stopped_move_hint(record.spec.name))
        if offer.recipe not in ("", boot_digest(record.spec)):
            raise UnavailableError(
                "the VM must first restart to apply a new image or settings", hint="try again after the restart"
            )
        if record.spec.desired is not Desired.RUNNING:
            raise ConflictError("the VM's desired state is not running", hint="formation vm start")
        self._check_room(record)
        self._check_container_ports(record)

    def _check_room(self, record: VmRecord) -> None:
        if record.vm_id in self.moves.incoming or record.vm_id in self.ledger or record.vm_id in self.hypervisor.inventory():
            raise UnavailableError("the target node is still removing old files of this VM", hint="try again in a moment")
        if lack := self.lack(record):
            raise UnavailableError(lack, hint=f"see which nodes can take it with: formation vm why {record.spec.name}")

    def _check_room_and_ports(self, record: VmRecord) -> None:
        """Check a move with a restart. Unlike a live one, it takes its ports only after the guest has shut down."""
        self._check_room(record)
        if record.spec.desired is Desired.RUNNING:
            self.net.check_fixed_ports(record.vm_id, record.spec.publish, record.spec.local_ports)
            self._check_container_ports(record)

    def _check_container_ports(self, record: VmRecord) -> None:
        for each in self._preflight.active_containers(record):
            self.net.check_fixed_ports(each.vm_id, each.spec.publish, each.spec.local_ports)

    async def _receive(self, caller: NodeId, record: VmRecord, offer: Offer, stream: ByteStream) -> None:
        vm_id = record.vm_id
        coming = self.moves.incoming[vm_id] = IncomingVm(caller, record)
        try:
            with coming.scope:
                await run_while(partial(self._prepare, record, offer, coming), stream.wait_reset)
                await stream.send_all(encode_response(coming.token))
                asked = partial(receive_frame, stream, size_max_bytes=FRAME_SIZE_MAX_BYTES)
                whole = decode(await coming.pulse.run(asked), TransferDone)
                self.leases.expect(vm_id)
                coming.whole, coming.whole_s = whole, trio.current_time()
                await stream.send_all(encode_response(b""))
        finally:
            if coming.whole is None:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + GIVE_UP_S_MAX):
                    await self._forget(vm_id, coming)
            coming.ended.set()
            self.schedule(vm_id, 0.0 if coming.whole is None else ASK_AFTER_S)

    async def _forget(self, vm_id: str, coming: IncomingVm) -> None:
        try:
            await self._end(vm_id, coming)
            await self._await_no_more(vm_id)
        except FormationError as exc:
            # The ledger still expects the VM, so the reconciler will query the source.
            log.error("vm.arrival_stays", vm_id=vm_id, error=exc.message)

    async def _prepare(self, record: VmRecord, offer: Offer, coming: IncomingVm) -> None:
        vm_id, placement = record.vm_id, record.placement
        assert placement is not None
        held = LedgerEntry(name=record.spec.name, trace_id=record.trace_id, fence=placement.fence, comes_from=coming.holder)
        await self.ledger.add(vm_id, held)
        image = await self._preflight.fetch_image(record)
        container_layers = await self._preflight.fetch_container_layers(record)
        can_move_ports = offer.hypervisor.startswith("qemu/")
        nic = await self.net.attach_nic(
            vm_id,
            record.spec.publish,
            record.spec.local_ports,
            may_bind_later=can_move_ports,
            is_offline=is_offline(record.spec),
        )
        ceiling = ceiling_of(record.spec, record.owner, self.state.view.sharing(self.node_id).policy, offer=None)
        request = boot_request(record, image=image, nic=nic, runs_until_s=trio.current_time() + MOVE_S_MAX, ceiling=ceiling)
        came_as = replace(
            request,
            generation=offer.generation,
            plugged_layers=container_layers,
            boot_ms=record.status.boot_ms,
            hypervisor=offer.hypervisor,
            is_processor_checked=self._preflight.has_checked(offer.hold),
        )
        coming.arrival = await self.hypervisor.receive_vm(came_as)
        log.info("vm.comes", vm_id=vm_id, holder=coming.holder)

    async def _serve_channel(self, caller: NodeId, stream: ByteStream) -> None:
        with self._channels.take(caller):
            try:
                with trio.fail_after(FRAME_TIMEOUT_S):
                    channel = decode(await receive_frame(stream, size_max_bytes=FRAME_SIZE_MAX_BYTES), Channel)
            except trio.TooSlowError as exc:
                raise UnavailableError("timed out waiting for the header of a migration channel") from exc
            coming = self._coming_by(caller, channel.token)
            assert coming.arrival is not None
            if channel.name == SEED_CHANNEL:
                serve = partial(serve_seed, self.copies, coming.record, coming.arrival, MonitoredStream(stream, coming.pulse))
                await run_while(serve, coming.ended.wait)
            else:
                await coming.arrival.accept(channel.name, MonitoredStream(stream, coming.pulse))

    def _coming_by(self, caller: NodeId, token: bytes) -> IncomingVm:
        for coming in self.moves.incoming.values():
            if coming.holder == caller and coming.whole is None and secrets.compare_digest(coming.token, token):
                return coming
        raise DeniedError("no incoming migration has this token")
