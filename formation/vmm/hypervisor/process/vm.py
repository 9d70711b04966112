"""One VM's hypervisor process: its console, its agent and its exit. Shared by both drivers.

`watch` owns the connections until the pidfd reports the exit. If the node exits first, they close and the process keeps
running. Drivers implement the control protocol: `_connect`, `let_run`, `_press_power_button` and the `BootedVm` operations.
"""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import ClassVar

import msgspec
import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, FormationError, HostError, UnavailableError
from formation.core.files.os_errors import host_errors
from formation.core.files.starvation import StarvedError, raise_if_starved
from formation.core.model.guest_exec import BUSYBOX
from formation.supervision import TaskStatus, contain, supervise
from formation.vmm.guard import ASKED_FILE, STOP_FILE
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.agent_wire import NONCE_SIZE_BYTES, SHUTDOWN, greeting
from formation.vmm.guest.console import CHUNK_PAUSE_S, CHUNK_SIZE_MAX_BYTES, Console, FileLog
from formation.vmm.guest.exit_reason import describe_exit, last_line
from formation.vmm.guest.readiness import Readiness
from formation.vmm.guest.run_log import RunLog
from formation.vmm.guest.timekeeper import Timekeeper
from formation.vmm.host.cpus import bind_threads
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import (
    ACPI_STOP_DEADLINE_S,
    AGENT_STOP_DEADLINE_S,
    KILL_DEADLINE_S,
    Capabilities,
    StopHow,
    need_feature,
)
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.layout import AGENT_SOCKET
from formation.vmm.hypervisor.process.reset_cause import kernel_lines, reset_cause
from formation.vmm.hypervisor.process.sockets import connect_unix
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState

log = structlog.get_logger(__name__)

# Time to drain an exited process's sockets, so that its last output reaches the log.
DRAIN_DEADLINE_S = 2.0
# Only the end of stderr is kept. It has the error, and a compromised hypervisor could write without limit.
STDERR_SIZE_MAX_BYTES = 4 * 1024
# The end of the serial output is searched for a kernel panic. The stack trace that follows one has a few KiB.
PANIC_TAIL_SIZE_BYTES = 16 * 1024
# Bringing one vCPU online takes half a second under emulation.
WAKE_DEADLINE_S = 20.0
# Uses the runtime's busybox, so it works with any image. The first vCPU has no `online` file.
_WAKE_VCPUS = (BUSYBOX, "sh", "-c", "for vcpu in /sys/devices/system/cpu/cpu*/online; do echo 1 >$vcpu; done")


class VmProcess:
    """One hypervisor process; see `BootedVm`."""

    program_name: ClassVar[str]
    """The hypervisor's name in messages."""
    has_own_clock: ClassVar[bool] = True

    def __init__(self, folder: VmDirectory, process: ProcessHandle, state: VmState, clock: Clock, can: Capabilities) -> None:
        self.vm_id = folder.vm_id
        self.generation, self.recipe, self.run = state.generation, state.recipe, state.run
        self.started_ms = state.started_ms
        self.console = Console(FileLog(folder.path), self._type)
        self._folder = folder
        self._process = process
        self._state = state
        self._state_lock = threading.Lock()
        self.capabilities = can
        self._clock = clock
        self._readiness = Readiness(
            folder.vm_id, started_ms=state.started_ms, boot_ms=state.boot_ms, clock=clock, keep=self._keep_boot_ms
        )
        self.agent = GuestAgent(folder.vm_id, self._handle_message, on_log=self._store_output, clock=clock)
        self._kill_reason = ""
        self._run_log = RunLog(folder.path.parent, folder.vm_id, state.run) if state.run else None
        self._serial: trio.SocketStream | None = None
        self._agent: trio.SocketStream | None = None
        self._typing = trio.Lock()
        self._serial_tail = b""
        self._stderr = b""
        self._stderr_ended = trio.Event()
        self._shutdown_reason = ""
        self._exit_reason = ""
        self._exited = trio.Event()

    async def take_up(self) -> None:
        """Continue after adoption, undoing any operation that the node left unfinished. Raises `HostError`."""
        await self.let_run()

    async def let_run(self) -> None:
        """Start or resume the guest, unless it is running or marked paused. Raises `HostError`."""
        raise NotImplementedError

    def capture(self, since: frozenset[str]) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor.capture`; `since` holds the marks of the earlier token."""
        raise NotImplementedError

    async def changed_bytes(self, since: frozenset[str]) -> int | None:
        """See `Hypervisor.changed_bytes`."""
        return None

    def precopy(self, since: frozenset[str]) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor.precopy`."""
        raise NotImplementedError

    async def _connect(self, readers: trio.Nursery, helpers: trio.Nursery, folder_fd: int) -> None:
        """Open the connections, set `_serial` and `_agent`, and start their tasks.

        Args:
          readers: for tasks that end by themselves after draining the exited process's output.
          helpers: for tasks that are cancelled when the process exits.
          folder_fd: the VM's directory; it stays open while the process is watched.

        Raises:
          HostError: the process exited, or did not respond correctly.
        """
        raise NotImplementedError

    async def _press_power_button(self) -> None:
        """Ask the guest to power off through ACPI. Raises `HostError`."""
        raise NotImplementedError

    async def _vcpu_threads(self) -> Mapping[int, int]:
        """Map each vCPU index to its thread id in the process's pid namespace. Raises `HostError`."""
        raise NotImplementedError

    def shutdown_dialogue(self) -> tuple[str, tuple[bytes, ...]]:
        """The socket and the messages by which the guard asks the guest to shut down."""
        return AGENT_SOCKET, (greeting(bytes(range(NONCE_SIZE_BYTES))), SHUTDOWN)

    def _close_control(self) -> None:
        """Close what `_connect` opened besides `_serial` and `_agent`."""

    def _error_output(self) -> str:
        """Return the part of the hypervisor's stderr whose last line may explain a failure."""
        return self._stderr.decode(errors="replace")

    def _start_error(self, text: str, error: HostError) -> HostError:
        """Build the error for a failed start from the hypervisor's stderr `text`."""
        return HostError(f"{self.program_name} did not start: {last_line(text) or error.message}", hint="see the node's log")

    @property
    def boot_ms(self) -> int | None:
        """See `BootedVm`."""
        return self._readiness.boot_ms

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        return self._exited.is_set()

    def check(self, feature: Feature | None = None) -> None:
        """Raise `ConflictError` if the feature is missing or the process has exited."""
        if feature is not None:
            need_feature(self.capabilities, feature)
        if self.has_ended:
            raise ConflictError(f"{self.vm_id} is not running", hint="start it with: formation vm start")

    async def wake_vcpus(self) -> None:
        """Bring hot-plugged vCPUs online, which Linux does not do by itself. Without an agent, the next boot uses them."""
        if self.boot_ms is None:
            return
        try:
            await self.agent.run(_WAKE_VCPUS, timeout_s=WAKE_DEADLINE_S)
        except (FormationError, trio.TooSlowError) as exc:
            log.warning("vm.vcpus_not_used", vm_id=self.vm_id, error=str(exc), until="its next boot")

    async def wait_ready(self) -> int:
        """See `BootedVm`."""
        return await self._readiness.wait()

    async def wait_exit(self) -> str:
        """See `BootedVm`."""
        await self._exited.wait()
        return self._exit_reason

    @property
    def _stop_deadline_s(self) -> float:
        return AGENT_STOP_DEADLINE_S + (self._state.stop_timeout_s or 0)

    def write_stop_file(self) -> None:
        """Tell the guard how to shut the guest down after a signal. Raises `HostError`."""
        self._folder.write_shutdown(self._stop_deadline_s, *self.shutdown_dialogue(), name=STOP_FILE)

    async def set_stop_timeout(self, timeout_s: int) -> None:
        """See `BootedVm`."""
        self.check()
        if timeout_s != self._state.stop_timeout_s:
            await trio.to_thread.run_sync(lambda: self._change_state(stop_timeout_s=timeout_s))
        self.write_stop_file()

    async def stop(self, *, ask_guest: bool) -> StopHow:
        """See `BootedVm`."""
        if self.has_ended:
            return StopHow.ALREADY
        if ask_guest:
            with trio.move_on_after(self._stop_deadline_s):
                if self.agent.shut_down_nowait():
                    await self._exited.wait()
                    return StopHow.AGENT
            with trio.move_on_after(ACPI_STOP_DEADLINE_S):
                try:
                    await self._press_power_button()
                    await self._exited.wait()
                    return StopHow.ACPI
                except HostError as exc:
                    log.warning("vm.powerdown_refused", vm_id=self.vm_id, error=exc.message)
            log.warning("vm.killed", vm_id=self.vm_id, why="the guest ignored the shutdown requests by agent and ACPI")
        self._process.kill_nowait()
        with trio.move_on_after(KILL_DEADLINE_S):
            await self._exited.wait()
            return StopHow.KILL
        raise HostError(f"the process of {self.vm_id} did not exit after SIGKILL", hint="its disk I/O may be hung; see dmesg")

    async def bind_cpus(self, share: CpuShare) -> None:
        """See `BootedVm`."""
        threads = await self._vcpu_threads() if share.vcpus else {}
        with host_errors(f"the threads of {self.vm_id} cannot be bound to CPUs", hint="see dmesg"):
            bind_threads(self._process.identity.pid, threads, share)

    async def watch(self, stderr_fd: int | None, *, task_status: TaskStatus[None]) -> None:
        """Own the connections until the process exits or the task is cancelled.

        Raises:
          HostError: before `started`, if the process exited or does not respond.
          StarvedError: before `started`; the process may be healthy.
        """
        error: HostError | None = None
        try:
            folder_fd = os.open(self._folder.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as exc:
            self._process.close()
            raise_if_starved(exc)
            raise
        try:
            async with trio.open_nursery() as readers, trio.open_nursery() as helpers:
                if stderr_fd is not None:
                    readers.start_soon(self._read_stderr, trio.lowlevel.FdStream(stderr_fd))
                else:
                    self._stderr_ended.set()
                try:
                    await self._connect(readers, helpers, folder_fd)
                except HostError as exc:
                    error = exc if isinstance(exc, StarvedError) else await self._wait_start_error(exc)
                    readers.cancel_scope.cancel()
                else:
                    if self.has_own_clock:
                        helpers.start_soon(supervise, "guest clock", Timekeeper(self.vm_id, self.agent, self._clock).run)
                    task_status.started(None)
                    await self._process.wait()
                    helpers.cancel_scope.cancel()
                    readers.cancel_scope.deadline = trio.current_time() + DRAIN_DEADLINE_S
        finally:
            await self._finish()
            os.close(folder_fd)
        if error is not None:
            raise error

    async def _wait_start_error(self, error: HostError) -> HostError:
        with trio.move_on_after(DRAIN_DEADLINE_S):
            await self._process.wait()
            await self._stderr_ended.wait()
        return self._start_error(self._error_output(), error)

    async def _open(self, folder_fd: int, name: str) -> trio.SocketStream:
        """Connect to one of the process's sockets, waiting for it to appear."""
        return await connect_unix(folder_fd, name, pid=self._process.identity.pid, has_ended=self._is_dead)

    def _is_dead(self) -> bool:
        poll = select.poll()
        poll.register(self._process.pidfd, select.POLLIN)
        return bool(poll.poll(0))

    async def _finish(self) -> None:
        """Close all connections. If the process has exited, record the cause and remove its runtime files."""
        self._close_control()
        for stream in (self._serial, self._agent):
            if stream is not None:
                stream.socket.close()
        if self._is_dead():
            status = self._process.exit_status()
            was_asked = self._folder.is_marked(ASKED_FILE)
            with trio.CancelScope(shield=True):
                try:
                    await trio.to_thread.run_sync(self._folder.drop_runtime)
                except OSError as exc:
                    # One VM's directory must not crash the node. The next boot or removal clears the leftovers.
                    log.warning("vm.folder_failed", vm_id=self.vm_id, error=exc.strerror)
            self._exit_reason = self._kill_reason or describe_exit(
                shutdown_reason=self._shutdown_reason,
                status=status,
                stderr=self._error_output().encode(),
                console_tail=self._serial_tail,
            )
            if was_asked:
                self._exit_reason = "the VM was shut down because its lease was about to expire"
            elif self._shutdown_reason in ("guest-reset", "guest-panic"):
                self._log_reset()
            log.info("vm.process_ended", vm_id=self.vm_id, reason=self._exit_reason)
            self._exited.set()
            self._readiness.end(self._exit_reason)
        self.console.close()
        self._process.close()

    def _log_reset(self) -> None:
        log.warning(
            "vm.guest_reset",
            vm_id=self.vm_id,
            cause=reset_cause(self._serial_tail),
            age_ms=self._clock.now_ns() // NS_PER_MS - self.started_ms,
            was_ready=self.boot_ms is not None,
            kernel=kernel_lines(self._serial_tail),
            hypervisor=self.capabilities.name,
            hypervisor_error=last_line(self._error_output()),
        )

    async def _read_stderr(self, stream: trio.lowlevel.FdStream) -> None:
        async with stream:
            while data := await stream.receive_some(STDERR_SIZE_MAX_BYTES):
                self._stderr = (self._stderr + bytes(data))[-STDERR_SIZE_MAX_BYTES:]
                await trio.sleep(CHUNK_PAUSE_S)
            self._stderr_ended.set()

    async def _read_serial(self, stream: trio.abc.ReceiveStream) -> None:
        try:
            while data := await stream.receive_some(CHUNK_SIZE_MAX_BYTES):
                self._serial_tail = (self._serial_tail + data)[-PANIC_TAIL_SIZE_BYTES:]
                await contain("guest console", self.console.feed, bytes(data))
                await trio.sleep(CHUNK_PAUSE_S)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            log.debug("vm.console_ended", vm_id=self.vm_id, error=str(exc))

    async def _read_agent(self, stream: trio.SocketStream) -> None:
        """Serve the guest agent until the process exits; started by `_connect`."""
        await self.agent.serve(stream)

    async def _handle_message(self, word: bytes) -> None:
        if self.run and self.boot_ms is not None and word.startswith(b"failed"):
            # A node without a compiler cannot replace an image's runtime, and an older one would run the job again.
            self._kill_reason = "its image's guest runtime does not support jobs; build or import the image again"
            self._process.kill_nowait()
        await self._readiness.handle_message(word)

    async def _store_output(self, data: bytes, _changes: object) -> None:
        if self._run_log is not None:
            # The console reports a full disk.
            with suppress(OSError):
                await trio.to_thread.run_sync(self._run_log.append, data)
        await self.console.feed_service_output(data)

    def _keep_boot_ms(self, boot_ms: int) -> None:
        self._change_state(boot_ms=boot_ms)

    def _change_state(self, **changes: int) -> None:
        with self._state_lock:
            state = msgspec.structs.replace(self._state, **changes)
            self._folder.write_state(state)
            self._state = state

    def _serial_input(self) -> trio.abc.SendStream:
        """Return the stream to the guest's serial port. Raises `UnavailableError` if there is none."""
        assert self._serial is not None, "watch() first"
        return self._serial

    async def _type(self, data: bytes) -> None:
        async with self._typing:
            try:
                await self._serial_input().send_all(data)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
                raise UnavailableError("the VM is not running", hint="start it with: formation vm start") from exc
