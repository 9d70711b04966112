"""The shell on a container's console. A container has no serial port, so the first input starts one through its agent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from formation.core.errors import FormationError, UnavailableError
from formation.core.model.guest_exec import BUSYBOX, Frame, Kind, Program
from formation.vmm.guest.agent import RESPONSE_DEADLINE_S, GuestAgent, GuestProgram
from formation.vmm.guest.console import CHUNK_PAUSE_S

# The keystrokes that a user types while the shell starts. Further ones wait.
INPUT_COUNT_MAX = 64
ALLOWS_ROOT_PROGRAM = (BUSYBOX, "test", "!", "-e", "/run/formation/formation/image/disable_root")
_TERMINAL_SIZE = (24, 80)


class ConsoleShell:
    """Gives the console's input to a shell, and starts another after that has ended."""

    def __init__(self, agent: GuestAgent) -> None:
        self._agent = agent
        self._sender, self._receiver = trio.open_memory_channel[bytes](INPUT_COUNT_MAX)

    async def type(self, data: bytes) -> None:
        """Queue input. Raises `UnavailableError` if the queue stays full."""
        with trio.move_on_after(RESPONSE_DEADLINE_S):
            await self._sender.send(data)
            return
        raise UnavailableError(
            "the console does not read its input", hint="open another shell with: formation vm exec -it VM sh"
        )

    async def run(self, show: Callable[[bytes], Awaitable[None]]) -> None:
        """Serve the console until cancelled. `show` takes the output."""
        async for typed in self._receiver:
            try:
                await self._run_shell(typed, show)
            except* (FormationError, trio.TooSlowError) as errors:
                cause = str(errors.exceptions[0]) or "the container does not respond"
                await show(f"\r\nformation: no shell: {cause}\r\n".encode())
            await show(b"formation: console: press Enter for a shell\r\n")

    async def _run_shell(self, typed: bytes, show: Callable[[bytes], Awaitable[None]]) -> None:
        status, _ = await self._agent.run(ALLOWS_ROOT_PROGRAM, timeout_s=RESPONSE_DEADLINE_S)
        program = Program(arguments=("login",) if status else ("sh",), variables=("TERM=linux",), terminal=_TERMINAL_SIZE)
        async with self._agent.start(program) as shell, trio.open_nursery() as nursery:
            nursery.start_soon(self._copy_input, shell, typed.lstrip(b"\r\n"))
            while (frame := await shell.receive()).kind is not Kind.EXIT:
                await show(frame.data)
                await trio.sleep(CHUNK_PAUSE_S)
            nursery.cancel_scope.cancel()

    async def _copy_input(self, shell: GuestProgram, typed: bytes) -> None:
        while True:
            await shell.send(Frame(Kind.DATA, typed))
            typed = await self._receiver.receive()
