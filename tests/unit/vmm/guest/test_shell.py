"""A container's console starts a shell at its first input, and another after each exit."""

import pytest
import trio
from trio.testing import memory_stream_pair

from formation.core.model.guest_exec import BUSYBOX
from formation.testing.guest_agent import FakeGuestAgent
from formation.vmm.guest.shell import ConsoleShell
from tests.unit.vmm.guest.test_agent import Host


@pytest.mark.parametrize(("disables_root", "name"), [(False, "sh"), (True, "login")])
async def test_each_input_finds_a_shell(autojump_clock, disables_root, name):
    async def allows_root(_):
        return int(disables_root)

    async def answer_once(run):
        await run.write((await run.read()).upper())
        return 0

    host, guest, (ours, theirs) = Host(), FakeGuestAgent(), memory_stream_pair()
    guest.programs = {BUSYBOX: allows_root, name: answer_once}
    shell, (show, shown) = ConsoleShell(host.agent), trio.open_memory_channel(0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, ours)
        nursery.start_soon(guest.serve, theirs)
        nursery.start_soon(shell.run, show.send)
        for typed in (b"\rid\r", b"id\r"):
            await shell.type(typed)
            assert await shown.receive() == b"ID\r"
            assert b"press Enter for a shell" in await shown.receive()
        nursery.cancel_scope.cancel()
