"""What the source of a move asks its target before it sends a guest, or shuts one down.

The first request asks whether a running guest could continue here. The second reserves capacity and fetches the image for a VM
that arrives without its memory, so that it starts here even if its source is gone by then.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
import trio

from formation.core.codec import decode
from formation.core.errors import DeniedError, FormationError, UnavailableError
from formation.core.ids import Digest, NodeId
from formation.core.spec import Desired, VmRecord
from formation.core.spec.architectures import running_image
from formation.core.spec.containers import containers_of
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import encode_error, encode_response
from formation.vmm.dependencies import Image, Pack, State, Streams
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Capabilities, Hypervisor
from formation.vmm.migration.moves import Moves
from formation.vmm.migration.wire import (
    CHECK_PROTOCOL,
    PREFLIGHT_SIZE_MAX_BYTES,
    RESERVE_PROTOCOL,
    GuestCheck,
    PlacementRef,
)

log = structlog.get_logger(__name__)

# Any peer can send a request. A source moves two VMs at once, and each may have two requests open.
REQUEST_COUNT_MAX = 64
REQUEST_PER_PEER_MAX = 4
# The first frame is sent as soon as a stream opens.
FRAME_TIMEOUT_S = 10.0
# How long the source waits while the download of the image makes no progress.
FETCH_S_MAX = 600.0
# A node whose state lags by more than this is partitioned, and should not receive a VM.
VIEW_WAIT_S = 5.0
VIEW_POLL_S = 0.1


@dataclass(eq=False, repr=False, kw_only=True)
class Preflight:
    """Serves these requests, and prepares what every incoming VM needs."""

    node_id: NodeId
    state: State
    pack: Pack
    streams: Streams
    hypervisor: Hypervisor
    moves: Moves
    check_room: Callable[[VmRecord], None]
    """Raises `FormationError` if this node cannot take a VM now."""

    def __post_init__(self) -> None:
        self._slots = Slots(count_max=REQUEST_COUNT_MAX, per_peer_max=REQUEST_PER_PEER_MAX)
        self._checked: deque[PlacementRef] = deque(maxlen=REQUEST_COUNT_MAX)
        self.streams.serve_stream(CHECK_PROTOCOL, partial(self._serve, self._check_guest))
        self.streams.serve_stream(RESERVE_PROTOCOL, partial(self._serve, self._reserve))

    def has_checked(self, hold: PlacementRef) -> bool:
        """Whether the guest of this placement was recently found to fit this host."""
        return hold in self._checked

    async def find(self, caller: NodeId, hold: PlacementRef) -> VmRecord:
        """Return the VM once this node's state shows the caller as its lease holder. Raises `DeniedError`."""
        with trio.move_on_after(VIEW_WAIT_S):
            while True:
                record = self.state.view.vm(hold.vm_id)
                if record is not None and hold.is_of(record, caller):
                    return record
                await trio.sleep(VIEW_POLL_S)
        raise DeniedError(
            "the target node does not see the source node as the VM's lease holder",
            hint="check for a quorum with: formation status",
        )

    async def fetch_image(self, record: VmRecord) -> Image:
        """Return the VM's image, pulling it if necessary. Raises `FormationError`."""
        known = self.state.view.image(running_image(record.spec))
        holders = [NodeId(node_id) for node_id in (known.holders if known is not None else ()) if node_id != self.node_id]

        def on_progress(_: object) -> None:
            patience.deadline = trio.current_time() + FETCH_S_MAX

        try:
            with trio.fail_after(FETCH_S_MAX) as patience:
                return await self.pack.resolve_image(Digest(running_image(record.spec)), holders=holders, progress=on_progress)
        except trio.TooSlowError as exc:
            raise UnavailableError(
                f"the target node could not fetch the image: no progress for {FETCH_S_MAX:.0f} s", hint="try again"
            ) from exc

    def active_containers(self, record: VmRecord) -> list[VmRecord]:
        """Return those of a VM's containers that may run when it arrives."""
        return [each for each in containers_of(record.vm_id, self.state.view.vms()) if each.spec.desired is not Desired.STOPPED]

    async def fetch_container_layers(self, record: VmRecord) -> tuple[Path, ...]:
        """Pull the images of a VM's containers, and return their layers. Raises `FormationError`."""
        images = [await self.fetch_image(each) for each in self.active_containers(record)]
        return tuple(dict.fromkeys(path for image in images for path in image.layer_paths))

    async def _serve(self, respond: Callable[[NodeId, bytes], Awaitable[bytes]], caller: NodeId, stream: ByteStream) -> None:
        try:
            with self._slots.take(caller):
                with trio.fail_after(FRAME_TIMEOUT_S):
                    request = await receive_frame(stream, size_max_bytes=PREFLIGHT_SIZE_MAX_BYTES)
                response = encode_response(await run_while(partial(respond, caller, request), stream.wait_reset))
        except FormationError as exc:
            log.info("vm.not_received", holder=caller, reason=exc.message)
            response = encode_error(exc)
        except trio.TooSlowError:
            log.info("vm.not_received", holder=caller, reason="timed out waiting for the request")
            return
        with trio.move_on_after(FRAME_TIMEOUT_S):
            await stream.send_all(response)

    async def _check_guest(self, caller: NodeId, request: bytes) -> bytes:
        check = decode(request, GuestCheck)
        await self.find(caller, check.hold)
        mismatch = hypervisor_mismatch(check.hypervisor, self.hypervisor.capabilities)
        mismatch = mismatch or await self.hypervisor.find_mismatch(check.hypervisor, check.needs)
        if not mismatch:
            self._checked.append(check.hold)
        return mismatch.encode()

    async def _reserve(self, caller: NodeId, request: bytes) -> bytes:
        record = await self.find(caller, decode(request, PlacementRef))
        self.check_room(record)
        await self.fetch_image(record)
        await self.fetch_container_layers(record)
        # Other VMs may have taken the capacity during the download.
        self.check_room(record)
        self.moves.reserve(record.vm_id)
        return b""


def hypervisor_mismatch(name: str, can: Capabilities) -> str:
    """Return why a node cannot receive any guest that runs on the named hypervisor; empty if it can."""
    if Feature.MIGRATE not in can.features:
        return f"{can.name or 'the target node'} cannot migrate a running VM"
    if not name or name not in (can.name, can.other):
        return f"the VM runs on {name}, but the target node uses {can.name}"
    return ""
