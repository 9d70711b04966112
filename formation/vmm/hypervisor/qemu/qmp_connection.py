"""QMP over a unix socket.

Commands run one at a time. Some start background work, such as a disk copy, an unplug or a migration, whose progress arrives as
events. The connection keeps the last status of each; see `wait_status`.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Mapping
from typing import Any

import structlog
import trio

from formation.core.errors import HostError
from formation.vmm.guest.console import CHUNK_SIZE_MAX_BYTES
from formation.vmm.hypervisor.qemu.qmp import Greeting, Message, QmpCodec, QmpEvent, Reply

log = structlog.get_logger(__name__)

COMMAND_DEADLINE_S = 10.0

MIGRATION = "migration"
"""The status key of a migration. Jobs and devices use their ids."""
DELETED = "deleted"
REFUSED = "refused"
"""The guest did not release a device."""


class QmpConnection:
    """Runs QMP commands one at a time, and passes events to a callback."""

    def __init__(self, stream: trio.SocketStream, on_event: Callable[[QmpEvent], None], *, has_guest: bool = True) -> None:
        self.has_guest = has_guest
        """False for qemu-storage-daemon, which has exports in place of a guest and its devices."""
        self.release = (0, 0)
        """The major and minor version of the process, which may be older than the installed QEMU. Set by `greet`."""
        self._stream = stream
        self._on_event = on_event
        self._codec = QmpCodec()
        self._lock = trio.Lock()
        self._replies: dict[int, Reply] = {}
        self._statuses: dict[str, str] = {}
        self._errors: dict[str, str] = {}
        self._wake = trio.Event()
        self._is_closed = False

    async def greet(self) -> str:
        """Wait for the greeting, and return QEMU's version."""
        while True:
            for message in await self._receive():
                if isinstance(message, Greeting):
                    major, minor, _ = message.version.split(".")
                    self.release = (int(major), int(minor))
                    return message.version
                self._take(message)

    async def read_all(self) -> None:
        """Dispatch responses and events until the connection ends."""
        try:
            while True:
                for message in await self._receive():
                    self._take(message)
        except HostError as exc:
            log.debug("qmp.ended", error=str(exc))
        finally:
            self._is_closed = True
            self._notify()

    async def execute(self, name: str, arguments: Mapping[str, Any] | None = None, *, fd: int | None = None) -> Any:
        """Run a command, optionally passing a file descriptor. `read_all` must be running.

        Raises:
          HostError: the command was rejected or timed out, or the connection ended.
        """
        async with self._lock:
            command_id, data = self._codec.encode_command(name, arguments)
            with trio.move_on_after(COMMAND_DEADLINE_S):
                try:
                    if fd is not None:
                        # The descriptor travels with the first byte.
                        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd))]
                        data = data[await self._stream.socket.sendmsg([data], rights) :]
                    await self._stream.send_all(data)
                except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as exc:
                    raise HostError(f"{name}: the hypervisor has exited", hint="see the VM's log") from exc
                while command_id not in self._replies and not self._is_closed:
                    await self._wake.wait()
            reply = self._replies.pop(command_id, None)
            self._replies.clear()  # Late responses to abandoned commands.
        if reply is None:
            state = "has exited" if self._is_closed else f"did not respond within {COMMAND_DEADLINE_S:.0f} s"
            raise HostError(f"{name}: the hypervisor {state}", hint="see the VM's log")
        if reply.error:
            raise HostError(f"{name}: {reply.error[:200]}", hint="see the node's log")
        return reply.value

    def expect_status(self, key: str) -> None:
        """Start tracking a status. Call it before the command that causes the events."""
        self._statuses[key] = ""
        self._errors.pop(key, None)

    async def wait_status(self, key: str, *wanted: str) -> str:
        """Wait until a job, device or migration has one of the `wanted` statuses. The caller sets the timeout.

        Raises:
          HostError: the job failed, or the connection ended.
        """
        while True:
            if key in self._errors:
                raise HostError(f"{key}: {self._errors[key]}", hint="see the node's log")
            status = self._statuses.get(key, "")
            if status in wanted:
                return status
            if self._is_closed:
                raise HostError(f"{key}: the hypervisor has exited", hint="see the VM's log")
            await self._wake.wait()

    def close_nowait(self) -> None:
        """Close the socket."""
        self._stream.socket.close()

    async def _receive(self) -> list[Message]:
        try:
            data = await self._stream.receive_some(CHUNK_SIZE_MAX_BYTES)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            data = b""
        if not data:
            raise HostError("the hypervisor closed its control socket", hint="see the VM's log")
        return self._codec.feed(bytes(data))

    def _take(self, message: Message) -> None:
        match message:
            case Reply():
                self._replies[message.command_id] = message
                self._notify()
            case QmpEvent():
                self._note_status(message)
                self._on_event(message)

    def _note_status(self, event: QmpEvent) -> None:
        match event.name, event.data:
            case "MIGRATION", {"status": str(status)}:
                key = MIGRATION
            case "JOB_STATUS_CHANGE", {"id": str(key), "status": str(status)}:
                pass
            case "DEVICE_DELETED", {"device": str(key)}:
                status = DELETED
            case "DEVICE_UNPLUG_GUEST_ERROR", {"device": str(key)}:
                status = REFUSED
            case "BLOCK_JOB_COMPLETED", {"device": str(key), "error": str(error)} if key in self._statuses:
                self._errors[key] = error[:200]
                return
            case _:
                return
        # Track only expected keys, because a compromised QEMU could send unlimited others.
        if key in self._statuses:
            self._statuses[key] = status
            self._notify()

    def _notify(self) -> None:
        self._wake.set()
        self._wake = trio.Event()
