"""Access to a VM's log, console and exec sessions through any node.

If the VM runs elsewhere, this node opens a direct stream to the lease holder and copies bytes. The holder requires a permit for
that VM, signed by an account with a sufficient role: `vm.attach` for logs and usage, `vm.exec` for the console and exec. A
forwarding node cannot forge a permit. It can reuse one until it expires, but only for that verb and VM. The holder of a
restricted VM therefore serves only its named nodes.

Wire format: the caller sends an `AttachRequest` frame, then console input. The holder sends a status frame (empty on success,
otherwise [code, message, hint]), then guest output until either side closes. Exec sessions use frames in both directions.
Version 2 sends a `TimedRequest`; it is used only for log timestamps, so everything else works with older nodes. The output of a
job's run is read in chunks, each with a `RunLogRequest` to the node on which it ran.

The console and exec wake a sleeping VM and keep it awake. Logs and usage do neither, and a followed log continues after a wake.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial
from typing import Literal

import msgspec
import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import (
    ConflictError,
    DecodeError,
    DeniedError,
    FormationError,
    NotFoundError,
    UnavailableError,
    error_from_code,
)
from formation.core.grants import Role
from formation.core.ids import NodeId
from formation.core.model.guest_exec import Program
from formation.core.model.workload.runs import Count, RunLogChunk
from formation.core.model.workload.sleep import SLEEPING
from formation.core.own_names import own_name, vm_title
from formation.core.spec import VmRecord
from formation.node.checks.containers import may_operate_app_vm
from formation.node.checks.restriction import check_relay
from formation.node.features.guest.guest_exec import TEXT_LENGTH_MAX, fault, relay, serve_session
from formation.node.http.route import CLIENT_VERSION_HINT
from formation.node.proxy.log_reader import CHUNK_SIZE_BYTES, KEPT_LINES_MAX, LogReader, close_console
from formation.node.proxy.permit import (
    OWNER_HINT,
    check_placed_here,
    has_role,
    may_run_commands,
    parse_permit,
    verify_permit,
    workflow_of,
)
from formation.node.proxy.relay import holder_of, open_stream, reading_response
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews
from formation.p2p.limits.concurrency import Slots
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.p2p.wire.rpc import printable
from formation.vmm.guest.console import ConsoleStream
from formation.vmm.guest.run_log import CHUNK_SIZE_MAX_BYTES as RUN_CHUNK_SIZE_MAX_BYTES
from formation.vmm.hypervisor.interface import is_on_host
from formation.vmm.lifecycle.jobs import JobRunner
from formation.vmm.lifecycle.sleeper import WAIT_S_MAX as WAKE_S_MAX
from formation.vmm.service.guest_access import GuestAccess

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/attach/1"
TIMED_PROTOCOL = "/formation/attach/2"
RUN_LOG_PROTOCOL = "/formation/run-log/1"
PERMIT_VERB = "vm.attach"
EXEC_VERB = "vm.exec"
# A request is a permit and a few numbers. Error texts are truncated to fit the same limit.
REQUEST_SIZE_MAX_BYTES = 4 * 1024
# The holder responds from memory, over an established connection.
RESPONSE_TIMEOUT_S = 10.0
# A session lasts as long as a user watches the console or log.
SESSION_COUNT_MAX = 64
# Keeps one peer from taking every slot.
SESSION_PER_PEER_MAX = 16
# Drop a caller that reads nothing for this long. Yamux has the same limit; this one applies on any transport.
STALL_TIMEOUT_S = 60.0


AttachKind = Literal["logs", "streams", "console", "exec", "use"]
"""`streams` is a container's log, with `stdout` or `stderr` after each timestamp."""
_NEEDS = {
    "logs": (PERMIT_VERB, Role.VIEWER),
    "streams": (PERMIT_VERB, Role.VIEWER),
    "console": (EXEC_VERB, Role.OPERATOR),
    "use": (PERMIT_VERB, Role.VIEWER),
    "exec": (EXEC_VERB, Role.OPERATOR),
}
"""The permit verb and minimum role for each kind of access."""
# The only command that `use` may run. It reports the guest's processes, disks and memory, which a viewer may see.
USAGE_COMMAND = Program(arguments=("/run/formation/formation/agent", "use"))


class AttachRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A request to the VM's node, encoded as a four-element array."""

    kind: AttachKind
    tail_lines: int
    follow: bool
    permit: bytes
    """A signed intent that authorises the access."""


class TimedRequest(AttachRequest, frozen=True):
    """An `AttachRequest` with log time options, encoded as a six-element array."""

    since_ms: int
    """Omit lines that began before this Unix time."""
    is_timed: bool
    """Prefix each line with its timestamp."""


class RunLogRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A request for the output of a job's run, encoded as a three-element array. The response is a `RunLogChunk`."""

    number: Count
    offset: Count
    permit: bytes


_Form = type[AttachRequest]


class Attach:
    """Attaches to VMs on this node or on others, and serves other nodes' attach requests."""

    def __init__(self, local: LocalNode, vm_views: VmViews, guests: GuestAccess, jobs: JobRunner) -> None:
        self._local = local
        self._vm_views = vm_views
        self._guests = guests
        self._jobs = jobs
        self._slots = Slots(count_max=SESSION_COUNT_MAX, per_peer_max=SESSION_PER_PEER_MAX)
        self._consoles: dict[str, list[ByteStream]] = {}
        """Remote consoles open through this node, by VM id. Several users may open the same console."""
        local.p2p.serve_stream(PROTOCOL, partial(self._serve, AttachRequest), is_bulk=True)
        local.p2p.serve_stream(TIMED_PROTOCOL, partial(self._serve, TimedRequest), is_bulk=True)
        local.p2p.serve_requests(RUN_LOG_PROTOCOL, self._serve_run_log, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)

    @asynccontextmanager
    async def open(self, vm: VmRecord, request: AttachRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open a VM's log or console, on whichever node runs the VM.

        Raises:
          ConflictError: the VM is not placed or not running.
          DeniedError: the VM is on another node, and the permit is missing or does not allow this.
          UsageError: the permit is malformed.
          UnavailableError: the VM's node does not respond.
        """
        stream = await self._reach(vm, request)
        if stream is None:
            async with self._open_here(vm, request) as chunks:
                yield chunks
            return
        try:
            if request.kind == "console":
                self._consoles.setdefault(vm.vm_id, []).append(stream)
            yield _chunks(stream)
        finally:
            self._forget_console(vm.vm_id, stream)
            await stream.aclose()

    @asynccontextmanager
    async def open_program(
        self, vm: VmRecord, request: AttachRequest, account_id: str, *, uid: int | None = None
    ) -> AsyncIterator[Callable[[ByteStream], Awaitable[None]]]:
        """Yield a function that serves one exec session in the guest over a given stream. Raises the same errors as `open`.

        Args:
          account_id: the signer of the HTTP request; empty on this node's own socket.
          uid: the user on that socket.
        """
        stream = await self._reach(vm, request)
        if stream is None:
            async with self._program_here(vm, request, account_id, uid=uid) as serve:
                yield serve
            return
        async with aclosing(stream):
            yield partial(relay, holder=stream)

    async def read_run_log(self, vm: VmRecord, request: RunLogRequest) -> RunLogChunk:
        """Read a part of the output of a job's run. Raises `NotFoundError` for an unknown run, and otherwise as `open`."""
        run = next((run for run in vm.status.job.runs if run.number == request.number), None)
        if run is None:
            raise NotFoundError(
                f"{own_name(vm.spec.name)} has no recent run {request.number}", hint=f"formation job runs {vm.spec.name}"
            )
        if not run.node_id:
            return RunLogChunk(offset=request.offset, data=b"")
        if run.node_id == self._local.node_id:
            return await self._jobs.read_log(vm.vm_id, run.number, request.offset)
        self._check_remote(vm, request.permit)
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                response = await self._local.p2p.request(
                    NodeId(run.node_id),
                    RUN_LOG_PROTOCOL,
                    encode(request),
                    response_size_max_bytes=RUN_CHUNK_SIZE_MAX_BYTES + REQUEST_SIZE_MAX_BYTES,
                )
            return decode(response, RunLogChunk, what="run log")
        except (UnavailableError, DecodeError, trio.TooSlowError) as exc:
            name = self._local.node_name(run.node_id)
            raise UnavailableError(
                f"node {name}, which has the log of run {run.number}, does not respond", hint="formation node list"
            ) from exc

    async def _serve_run_log(self, caller: NodeId, payload: bytes) -> bytes:
        request = decode(payload, RunLogRequest, what="run log request")
        vm = await self._local.state.checked(lambda: self._authorised(request.permit, "logs"))
        check_relay(self._local, vm.spec.only_on, caller, name=vm.spec.name)
        return encode(await self._jobs.read_log(vm.vm_id, request.number, request.offset))

    def check_role(self, vm: VmRecord, kind: AttachKind, account_id: str) -> None:
        """Raise `DeniedError` unless the account's role on the VM allows this kind of access."""
        if not has_role(self._local, vm.vm_id, account_id, _NEEDS[kind][1]):
            raise DeniedError(f"this account's role on {vm_title(vm.spec.name)} does not allow {kind} access", hint=OWNER_HINT)

    @asynccontextmanager
    async def _program_here(
        self, vm: VmRecord, request: AttachRequest, account_id: str, *, uid: int | None = None, only_probes: bool = False
    ) -> AsyncIterator[Callable[[ByteStream], Awaitable[None]]]:
        if request.kind == "exec":
            # Outside its container, a program is root in the whole app VM, and could read the volumes of other services.
            is_confined = bool(account_id) and not may_operate_app_vm(self._local, vm, account_id)
            async with self._awake(vm):
                # On the host, it is root of the machine.
                if (uid or account_id not in ("", vm.owner)) and is_on_host(self._guests.require(vm.vm_id)):
                    if vm.spec.is_app_vm:
                        message = f"{vm_title(vm.spec.name)} runs on the host, so only root and its owner may enter it"
                        raise DeniedError(message, hint="run the command in one of its services")
                    is_confined = True
                yield partial(
                    serve_session, self._guests.guest_agent(vm.vm_id), is_confined=is_confined, only_probes=only_probes
                )
            return
        await self._guests.wait_adopted(vm.vm_id)
        if self._guests.is_asleep(vm.vm_id):
            # `vm top` recognises the end of this message.
            raise ConflictError(f"{own_name(vm.spec.name)} is {SLEEPING}", hint=f"formation vm wake {vm.spec.name}")
        yield partial(serve_session, self._guests.guest_agent(vm.vm_id), fixed=USAGE_COMMAND)

    @asynccontextmanager
    async def _awake(self, vm: VmRecord) -> AsyncIterator[None]:
        await self._guests.wait_adopted(vm.vm_id)
        with self._guests.keep_awake(vm.vm_id):
            if self._guests.is_asleep(vm.vm_id):
                await self._guests.wake_vm(vm.vm_id)
            yield

    async def _reach(self, vm: VmRecord, request: AttachRequest) -> ByteStream | None:
        """Return an accepted stream to the VM's node, or None if the VM is on this node."""
        if (holder := holder_of(vm)) == self._local.node_id:
            return None
        self._check_remote(vm, request.permit)
        may_sleep = self._local.enclosing_vm(vm).spec.sleep_after_s or self._vm_views.is_asleep(vm, vm.status.phase)
        timeout_s = RESPONSE_TIMEOUT_S + (WAKE_S_MAX if may_sleep and request.kind in ("console", "exec") else 0)
        return await self._request(holder, request, timeout_s=timeout_s)

    def _check_remote(self, vm: VmRecord, permit: bytes) -> None:
        """Check that this node may relay a request to a VM's node, and that the permit is for that VM."""
        check_relay(self._local, vm.spec.only_on, self._local.node_id, name=vm.spec.name)
        if not permit:
            raise DeniedError(
                f"{own_name(vm.spec.name)} runs on another node, so the request needs its owner's signature",
                hint="set FORMATION_ACCOUNT_KEY to the key of the account that created the VM",
            )
        if parse_permit(permit).intent.object_id != vm.vm_id:
            raise DeniedError(
                f"the permit is not valid for {vm_title(vm.spec.name)}", hint="sign a separate permit for each VM"
            )

    async def type(self, vm: VmRecord, data: bytes) -> None:
        """Send input to a VM's console. For a remote VM, a console must already be open through this node.

        Raises:
          ConflictError: the VM is not running on this node, and no console to it is open.
        """
        if vm.placement is not None and vm.placement.node_id == self._local.node_id:
            async with self._awake(vm):
                await self._guests.write_console(vm.vm_id, data)
            return
        streams = self._consoles.get(vm.vm_id)
        if not streams:
            raise ConflictError(
                f"no console of {own_name(vm.spec.name)} is open through this node", hint=f"formation vm console {vm.spec.name}"
            )
        # All streams lead to the same console; the newest is the most likely to be alive.
        await streams[-1].send_all(data)

    def _forget_console(self, vm_id: str, stream: ByteStream) -> None:
        left = [other for other in self._consoles.pop(vm_id, []) if other is not stream]
        if left:
            self._consoles[vm_id] = left

    @asynccontextmanager
    async def _open_here(self, vm: VmRecord, request: AttachRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        async with AsyncExitStack() as stack:
            if request.kind in ("logs", "streams"):
                since_ms, is_timed = (request.since_ms, request.is_timed) if isinstance(request, TimedRequest) else (0, False)
                reader = LogReader(
                    self._local,
                    self._guests,
                    vm.vm_id,
                    follow=request.follow,
                    since_ms=since_ms,
                    is_timed=is_timed,
                    names_streams=request.kind == "streams",
                )
                stack.push_async_callback(reader.aclose)
                await reader.open(min(request.tail_lines, KEPT_LINES_MAX))
                yield reader.chunks()
                return
            await stack.enter_async_context(self._awake(vm))
            console = await self._guests.open_console(vm.vm_id)
            stack.push_async_callback(close_console, console)
            yield _chunks(console)

    async def _request(self, holder: NodeId, request: AttachRequest, *, timeout_s: float) -> ByteStream:
        protocol, hint = PROTOCOL, "formation status"
        if isinstance(request, TimedRequest):
            protocol = TIMED_PROTOCOL
            hint = "check the node with formation node list; older versions do not support log timestamps"
        stream = await open_stream(self._local, holder, protocol, problem=", which runs the VM, is unreachable", hint=hint)
        try:
            with reading_response(self._local, holder), trio.move_on_after(timeout_s):
                await send_frame(stream, encode(request))
                if response := await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES):
                    code, message, hint = decode(response, tuple[str, str, str], what="attach response")
                    raise error_from_code(code, printable(message, TEXT_LENGTH_MAX), printable(hint, TEXT_LENGTH_MAX))
                return stream
            raise UnavailableError(f"node {self._local.node_name(holder)} did not respond in time", hint="formation status")
        except BaseException:
            await stream.aclose()
            raise

    async def _serve(self, form: _Form, caller: NodeId, stream: ByteStream) -> None:
        try:
            with self._slots.take(caller):
                await self._serve_session(form, caller, stream)
        except FormationError as exc:
            log.info("attach.refused", asker=caller, reason=exc.message)
            await _reject(stream, exc)
        except trio.TooSlowError:
            log.info("attach.refused", asker=caller, reason="timed out waiting for the request")

    async def _serve_session(self, form: _Form, caller: NodeId, stream: ByteStream) -> None:
        with trio.fail_after(RESPONSE_TIMEOUT_S):
            request = decode(await receive_frame(stream, size_max_bytes=REQUEST_SIZE_MAX_BYTES), form)
        vm = await self._local.state.checked(lambda: self._permitted(request))
        check_relay(self._local, vm.spec.only_on, caller, name=vm.spec.name)
        if request.kind in ("exec", "use"):
            permit = parse_permit(request.permit)
            only_probes = not may_run_commands(self._local, permit)
            async with self._program_here(vm, request, permit.account_id, only_probes=only_probes) as serve:
                with trio.fail_after(RESPONSE_TIMEOUT_S):
                    await send_frame(stream, b"")
                await serve(stream)
            return
        async with self._open_here(vm, request) as chunks:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                await send_frame(stream, b"")
            await self._copy(vm.vm_id, request, chunks, stream)

    def _permitted(self, request: AttachRequest) -> VmRecord:
        """Return the VM that the permit names, after checking the signer's role and that the VM is on this node."""
        vm = self._authorised(request.permit, request.kind)
        check_placed_here(self._local, vm)
        return vm

    def _authorised(self, raw: bytes, kind: AttachKind) -> VmRecord:
        permit = verify_permit(self._local, raw)
        vm = self._local.find_vm(permit.intent.object_id)
        if permit.intent.verb != _NEEDS[kind][0] or (kind == "console" and workflow_of(self._local, permit)):
            raise DeniedError("the permit was signed for a different operation", hint=CLIENT_VERSION_HINT)
        self.check_role(vm, kind, permit.account_id)
        return vm

    async def _copy(self, vm_id: str, request: AttachRequest, chunks: AsyncIterator[bytes], stream: ByteStream) -> None:
        async def type_in() -> None:
            while data := await stream.receive_some(CHUNK_SIZE_BYTES):
                if request.kind == "console":
                    await self._guests.write_console(vm_id, data)
            # The caller disconnected.
            nursery.cancel_scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(type_in)
                async for chunk in chunks:
                    # Free the slot of a caller that stopped reading; the user can reconnect.
                    with trio.move_on_after(STALL_TIMEOUT_S) as stall:
                        await stream.send_all(chunk)
                    if stall.cancelled_caught:
                        log.info("attach.stalled", vm_id=vm_id)
                        break
                nursery.cancel_scope.cancel()
        # The caller disconnected or the VM stopped. An error frame sent now would be mistaken for guest output.
        except* FormationError as ended:
            log.debug("attach.ended", vm_id=vm_id, reason=str(ended.exceptions[0]))


async def _chunks(stream: ByteStream | ConsoleStream) -> AsyncIterator[bytes]:
    while chunk := await stream.receive_some(CHUNK_SIZE_BYTES):
        yield chunk


async def _reject(stream: ByteStream, error: FormationError) -> None:
    try:
        with trio.fail_after(RESPONSE_TIMEOUT_S):
            await send_frame(stream, fault(error).data)
    except (FormationError, trio.TooSlowError):
        log.debug("attach.refusal_unsent", reason=error.message)
