"""Manages the containers of an app VM through its guest agent. `pack/guest/container` is the other side.

The guest records what runs, so this class has no state. Every method is idempotent, and all of the guest's output is untrusted.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import trio

from formation.core.errors import HostError, UnavailableError
from formation.core.ids import is_vm_id
from formation.core.model.guest_exec import AGENT, Frame, Kind, Program
from formation.core.units import KIB, MIB
from formation.vmm.guest.agent import GuestAgent, GuestProgram, Port
from formation.vmm.guest.exit_reason import printable

NOTE_SIZE_MAX_BYTES = KIB
# Several times the list of the most containers with the longest notes.
OUTPUT_SIZE_MAX_BYTES = MIB
# A killed process ends when its disk I/O does, and an upper layer can have many files to remove.
COMMAND_TIMEOUT_S = 120
# As long as the client waits for the restore of a backup.
RESTORE_TIMEOUT_S = 3600
_US_PER_S = 1_000_000
_LISTED = re.compile(r"^(\S+) (running|stopped) ((?:[0-9a-f]{2})*)$", re.MULTILINE)
_USED = re.compile(r"^(\S+) ([0-9]{1,18}) ([0-9]{1,15})$", re.MULTILINE)


class ListedContainer(NamedTuple):
    """A container that runs, or that has not been removed."""

    is_running: bool
    note: bytes
    """That of its last start; empty if the app VM has booted since."""


class ContainerUse(NamedTuple):
    """What a container uses, as `docker stats` counts it."""

    cpu_s: float
    """Since its start."""
    memory_bytes: int


class GuestContainers:
    """The containers of one app VM, by the ids of their records.

    Each method raises UnavailableError if the guest does not respond, and HostError if it reports a failure.
    """

    def __init__(self, agent: GuestAgent) -> None:
        self._agent = agent

    async def list(self) -> dict[str, ListedContainer]:
        """Return the running containers, and the stopped ones that have not been removed."""
        return {
            container_id: ListedContainer(state == "running", bytes.fromhex(note)[:NOTE_SIZE_MAX_BYTES])
            for container_id, state, note in _LISTED.findall(await self._run("list"))
            if is_vm_id(container_id)
        }

    async def start(self, container_id: str, archive: bytes, *, note: bytes) -> None:
        """Start a container from the result of `container_cpio`. It fails if the container runs with another note.

        This returns before the root is mounted. If that fails, `connect` delivers the message `failed REASON` and ends.
        """
        assert len(note) <= NOTE_SIZE_MAX_BYTES
        await self._run("start", container_id, note.hex(), data=archive)

    @asynccontextmanager
    async def connect(self, container_id: str) -> AsyncIterator[Port]:
        """Open a stream to a container's own agent, which replaces any earlier one.

        It ends once the container has ended and has released its disks, or when the app VM's agent is disconnected.
        """
        async with self._agent.start(_program("connect", container_id), is_for_containers=True) as program:
            yield ProgramPort(program)

    async def read_failure(self, container_id: str) -> str:
        """Return why a container that has ended could not start its service; empty if it has left no reason."""
        _, _, reason = (await self._run("connect", container_id)).partition("failed ")
        return printable(reason.encode())

    async def kill(self, container_id: str) -> None:
        """Kill a container, and wait until it has ended."""
        await self._run("kill", container_id)

    async def freeze(self, container_id: str) -> None:
        """Suspend a container's processes. Its agent keeps responding."""
        await self._run("freeze", container_id)

    async def thaw(self, container_id: str) -> None:
        """Let a container's processes continue."""
        await self._run("thaw", container_id)

    async def remove(self, container_id: str) -> None:
        """Kill a container, and delete its upper layers."""
        await self._run("remove", container_id)

    async def restore(self, container_id: str, serial: str) -> None:
        """Kill a container, and replace its upper layers with those on a plugged root disk."""
        await self._run("restore", container_id, serial, timeout_s=RESTORE_TIMEOUT_S)

    async def use(self) -> dict[str, ContainerUse]:
        """Return what each running container uses."""
        return {
            container_id: ContainerUse(int(cpu_us) / _US_PER_S, int(memory_bytes))
            for container_id, cpu_us, memory_bytes in _USED.findall(await self._run("use"))
            if is_vm_id(container_id)
        }

    async def _run(self, verb: str, *arguments: str, data: bytes = b"", timeout_s: int = COMMAND_TIMEOUT_S) -> str:
        hint = f"see the app VM's log: formation vm logs {self._agent.vm_id}"
        with trio.move_on_after(timeout_s):
            async with self._agent.start(_program(verb, *arguments), is_for_containers=True) as program:
                await program.send(Frame(Kind.DATA, data))
                await program.send(Frame(Kind.END))
                output = bytearray()
                while (frame := await program.receive()).kind is not Kind.EXIT:
                    output += frame.data
                    if len(output) > OUTPUT_SIZE_MAX_BYTES:
                        raise HostError(f"the app VM's response to `containers {verb}` is too large", hint=hint)
            if status := frame.data[0]:
                raise HostError(printable(bytes(output)) or f"`containers {verb}` ended with status {status}", hint=hint)
            return output.decode(errors="replace")
        raise UnavailableError(f"the app VM did not finish `containers {verb}` within {timeout_s} s", hint=hint)


class ProgramPort:
    """The input and output of a program, as a `Port`."""

    def __init__(self, program: GuestProgram) -> None:
        self._program = program
        self._received = b""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return more output; b"" once the program has ended."""
        await trio.lowlevel.checkpoint()
        while not self._received:
            frame = await self._program.receive()
            if frame.kind is Kind.EXIT:
                return b""
            if frame.kind is Kind.DATA:
                self._received = frame.data
        data, self._received = self._received[:max_bytes], self._received[max_bytes:]
        return data

    async def send_all(self, data: bytes) -> None:
        """Send input."""
        await self._program.send(Frame(Kind.DATA, data))


def _program(*arguments: str) -> Program:
    return Program(arguments=(AGENT, "containers", *arguments))
