"""`GuestContainers` with a guest that misbehaves. `containers/` runs the real programs."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import memory_stream_pair

from formation.core.errors import HostError, UnavailableError
from formation.pack.guest import AGENT_PROGRAM
from formation.testing.guest_agent import FakeGuestAgent
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.containers import OUTPUT_SIZE_MAX_BYTES, GuestContainers
from tests.unit.vmm.guest.test_timekeeper import ignore
from tests.unit.vmm.machines import VM

pytestmark = pytest.mark.usefixtures("autojump_clock")


@asynccontextmanager
async def responding(output, *, status=0, delay_s=0):
    async def respond(run):
        await run.write(output.encode())
        await trio.sleep(delay_s)
        return status

    guest, agent = FakeGuestAgent(), GuestAgent(VM, ignore)
    guest.programs[AGENT_PROGRAM] = respond
    async with trio.open_nursery() as nursery:
        for side, stream in zip((guest, agent), memory_stream_pair(), strict=True):
            nursery.start_soon(side.serve, stream)
        yield GuestContainers(agent)
        nursery.cancel_scope.cancel()


async def test_malformed_lines_are_ignored():
    lines = (f"{VM} running 6869", f"{VM} stopped 686", "../x running ", f"{VM} 1500000 7", f"{VM} {'9' * 400} 1", "../x 1 1")
    async with responding("\n".join(lines)) as containers:
        assert await containers.list() == {VM: (True, b"hi")}
        assert await containers.use() == {VM: (1.5, 7)}


async def test_a_failure_a_flood_and_silence_are_errors():
    async with responding("disk\x1bfull\n", status=1) as containers:
        with pytest.raises(HostError, match="disk full"):
            await containers.remove(VM)
    async with responding("x" * (OUTPUT_SIZE_MAX_BYTES + 1)) as containers:
        with pytest.raises(HostError, match="too large"):
            await containers.list()
    async with responding("", delay_s=9999) as containers:
        with pytest.raises(UnavailableError, match="did not finish"):
            await containers.kill(VM)
