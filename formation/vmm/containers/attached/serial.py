"""Relays between a serial port of the host and its device in a container."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.model.guest_exec import AGENT, Frame, Kind, Program
from formation.vmm.containers.attached.serial_port import SerialPort
from formation.vmm.containers.attached.serial_wire import Record, decode_records, encode_records
from formation.vmm.guest.agent import GuestAgent, GuestProgram

log = structlog.get_logger(__name__)

# For the modem lines, a closed gate, and a guest that is not connected.
POLL_S = 1.0
# A guest that only changes settings must not keep a thread busy.
CHANGE_PAUSE_S = 0.001


@dataclass(eq=False, repr=False, kw_only=True)
class SerialRelay:
    """Serves one device of one container."""

    port: SerialPort
    agent: GuestAgent
    minor: int
    is_gated: Callable[[], bool]
    """Whether an update holds back the app's traffic. The service's output is then discarded, and its input waits."""

    async def run(self) -> None:
        """Return when the port has been unplugged."""
        is_plugged = True
        while is_plugged:
            try:
                await self._connect()
            except* OSError:
                is_plugged = False
            except* FormationError:
                log.debug("vm.serial_disconnected", vm_id=self.agent.vm_id)
            await trio.sleep(POLL_S if is_plugged else 0)

    async def _connect(self) -> None:
        await self.port.read_lines()
        command = Program(arguments=(AGENT, "serial", str(self.minor)))
        async with self.agent.start(command) as program, trio.open_nursery() as nursery:
            nursery.start_soon(self._pass_input, program)
            await self._pass_output(program)
            nursery.cancel_scope.cancel()

    async def _pass_input(self, program: GuestProgram) -> None:
        await program.send(Frame(Kind.DATA, encode_records(Record.HELLO)))
        known_lines = b""
        while True:
            if (lines := await self.port.read_lines()) != known_lines:
                known_lines = lines
                await program.send(Frame(Kind.DATA, encode_records(Record.LINES, lines)))
            until_s = trio.current_time() + POLL_S
            while data := await self._read(until_s):
                while self.is_gated():  # noqa: ASYNC110 - gates follow from the replicated state
                    await trio.sleep(POLL_S)
                await program.send(Frame(Kind.DATA, encode_records(Record.DATA, data)))

    async def _read(self, until_s: float) -> bytes:
        try:
            with trio.fail_at(until_s):
                return await self.port.read()
        except trio.TooSlowError:
            return b""

    async def _pass_output(self, program: GuestProgram) -> None:
        port, rest = self.port, b""
        changes = {Record.SETTINGS: port.set_settings, Record.LINES: port.set_lines, Record.BREAK: port.set_break}
        while (frame := await program.receive()).kind is Kind.DATA:
            records, rest = decode_records(rest + frame.data)
            for kind, payload in records:
                if kind is not Record.DATA:
                    await changes[kind](payload)
                    await trio.sleep(CHANGE_PAUSE_S)
                elif not self.is_gated():
                    await port.write(payload)
