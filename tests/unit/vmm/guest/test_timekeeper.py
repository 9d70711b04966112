"""`Timekeeper` against a model of a guest's clock. `real_guest/test_clock.py` runs the real programs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.lowlevel
from trio.testing import memory_stream_pair

from formation.core.clock import NS_PER_S
from formation.core.model.guest_exec import Frame, Kind
from formation.pack.guest import BUSYBOX_PROGRAM
from formation.testing.guest_agent import FakeGuestAgent, FakeProgram
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.guest.agent_wire import GUEST_INDEX
from formation.vmm.guest.timekeeper import ADJTIMEX, POLL_S, READ_INTERVAL_S, STEP, Timekeeper

pytestmark = pytest.mark.usefixtures("autojump_clock")
EPOCH_S = 1_800_000_000.0


class HostClock:
    epoch_s = EPOCH_S

    def now_ns(self) -> int:
        return round((self.epoch_s + trio.current_time()) * NS_PER_S)


class Guest(FakeGuestAgent):
    def __init__(self) -> None:
        super().__init__()
        self.programs[BUSYBOX_PROGRAM] = self._busybox
        self.host = HostClock()
        self.epoch_s = EPOCH_S
        self.status = 0x40
        self.request_delay_s = self.response_delay_s = 0.0
        self.takes_refresh = True
        self.paused = trio.Lock()
        self.start_count = 0
        self.corrections: list[str] = []

    async def _take(self, frame: Frame, nursery: trio.Nursery) -> None:
        async with self.paused:
            self.start_count += frame.kind is Kind.START
            if frame.place == GUEST_INDEX and self.takes_refresh:
                epoch_s = int.from_bytes(frame.data[:8]) / 1000 - trio.current_time()
                self.epoch_s = epoch_s if epoch_s > self.epoch_s + 0.2 else self.epoch_s
            await super()._take(frame, nursery)

    async def _busybox(self, run: FakeProgram) -> int:
        arguments = run.program.arguments
        await trio.sleep(self.request_delay_s)
        if arguments == ADJTIMEX:
            now = divmod(round((self.epoch_s + trio.current_time()) * 1e6), 10**6)
            await trio.sleep(self.response_delay_s)
            await run.write(b"status:  %d ()\ntime.tv_sec:  %d\ntime.tv_usec: %d\n" % (self.status, *now))
        else:
            is_step = arguments[: len(STEP)] == STEP
            self.corrections.append("step" if is_step else "slew")
            self.epoch_s += int(arguments[len(STEP) if is_step else -1]) / 1e6
        return 0


async def ignore(_: bytes) -> None:
    pass


@asynccontextmanager
async def kept_guest() -> AsyncIterator[Guest]:
    guest, (ours, theirs) = Guest(), memory_stream_pair()
    agent = GuestAgent("vm", ignore, clock=guest.host)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(agent.serve, ours)
        nursery.start_soon(guest.serve, theirs)
        nursery.start_soon(Timekeeper("vm", agent, guest.host).run)
        await trio.sleep(POLL_S + 1)
        yield guest
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("error_s", "corrections"), [(0.001, []), (0.9, ["slew"]), (-0.1, ["slew"]), (45, ["step"]), (-45, [])]
)
async def test_only_a_large_error_is_stepped(error_s: float, corrections: list[str]) -> None:
    async with kept_guest() as guest:
        guest.epoch_s += error_s
        await trio.sleep(3 * READ_INTERVAL_S)
        assert guest.epoch_s == pytest.approx(EPOCH_S, abs=0.002)
        assert guest.corrections == corrections


@pytest.mark.parametrize("step_s", [-3600, 3600])
@pytest.mark.parametrize("takes_refresh", [True, False], ids=["current", "0.1.0"])
async def test_a_step_of_the_host_is_followed_before_the_next_regular_reading(step_s: float, takes_refresh: bool) -> None:
    async with kept_guest() as guest:
        guest.takes_refresh = takes_refresh
        guest.host.epoch_s += step_s
        await trio.sleep(POLL_S)
        assert guest.epoch_s == pytest.approx(guest.host.epoch_s, abs=0.002)


@pytest.mark.parametrize("delays_s", [(8, 0), (0, 8), (60, 0), (0, 60)])
async def test_delays_do_not_change_a_correct_clock(delays_s: tuple[float, float]) -> None:
    async with kept_guest() as guest:
        guest.request_delay_s, guest.response_delay_s = delays_s
        await trio.sleep(4 * READ_INTERVAL_S)
        assert guest.start_count > 2
        assert guest.epoch_s == EPOCH_S


async def test_a_paused_guest_gets_one_request_and_is_corrected_afterwards() -> None:
    async with kept_guest() as guest:
        guest.start_count = 0
        async with guest.paused:
            await trio.sleep(600)
            guest.epoch_s -= 600
        await trio.sleep(0.1)
        assert guest.start_count == 1
        await trio.sleep(POLL_S)
        assert guest.epoch_s == pytest.approx(EPOCH_S, abs=0.002)


async def test_a_time_daemon_in_the_guest_is_left_alone() -> None:
    async with kept_guest() as guest:
        guest.status, guest.epoch_s = 0x2001, EPOCH_S + 45
        await trio.sleep(3 * READ_INTERVAL_S)
        assert guest.corrections == []
