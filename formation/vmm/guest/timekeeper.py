"""Keeps a running guest's wall clock at the host's time.

The guest reads its clock at some moment between a request and its response. Only the distance to that interval counts as an
error, and corrections are relative, so a delay cannot cause a wrong one. Small errors are slewed, and large ones are stepped.

Reading and correcting use the runtime's busybox, which the guests of every release have. They cause no network traffic, so an
idle guest stays idle. The guest is untrusted, but can only influence its own clock. Source: adjtimex(2).
"""

from __future__ import annotations

import re
from contextlib import suppress

import structlog
import trio

from formation.core.clock import NS_PER_S, Clock
from formation.core.errors import FormationError
from formation.pack.guest import BUSYBOX_PROGRAM
from formation.vmm.guest.agent import GuestAgent

log = structlog.get_logger(__name__)

# A clock that drifts by 100 ppm gains 3 ms in this time.
READ_INTERVAL_S = 30.0
# How soon a step or suspend of the host, or a pause of the guest, is followed by a reading.
POLL_S = 5.0
RUN_TIMEOUT_S = 10.0
# Smaller errors are not worth a process in the guest.
SLEW_S_MIN = 0.005
# `LAG_MS_MIN` of refresh.c. A step forwards is harmless, since it looks like a pause.
ADVANCE_S_MIN = 0.2
# Linux slews by 0.5 ms per second, so this much takes half an hour.
SLEW_S_MAX = 1.0

ADJTIMEX = (BUSYBOX_PROGRAM, "adjtimex")
# Adds $1 µs to the clock. `date` sets only whole seconds, so the script waits for one. It gives up if the clock is not between
# $2 and $3, or if the wait ends late, because something else may have set the clock.
_STEP_SCRIPT = """
now=${EPOCHREALTIME/./}
[ $now -ge $2 ] && [ $now -le $3 ] || exit 1
second=$(((now + $1) / 1000000 + 1))
due=$((second * 1000000 - $1))
$0 usleep $((due - now))
[ ${EPOCHREALTIME/./} -le $((due + 500000)) ] && exec $0 date -u -s @$second
"""
STEP = (BUSYBOX_PROGRAM, "sh", "-c", _STEP_SCRIPT, BUSYBOX_PROGRAM)

_FIELD = re.compile(rb"(status|tv_sec|tv_usec): {1,20}([0-9]{1,11})\b")
_STA_UNSYNC, _STA_NANO = 0x40, 0x2000
_US_PER_S = 1_000_000


class Timekeeper:
    """Corrects one guest's clock."""

    def __init__(self, vm_id: str, agent: GuestAgent, clock: Clock) -> None:
        self._vm_id = vm_id
        self._agent = agent
        self._clock = clock

    async def run(self) -> None:
        """Run until cancelled."""
        read_at_s, epoch_s = trio.current_time(), self._epoch_s()
        while True:
            await trio.sleep(POLL_S)
            earlier_epoch_s, epoch_s = epoch_s, self._epoch_s()
            if abs(epoch_s - earlier_epoch_s) > ADVANCE_S_MIN:
                self._agent.refresh_nowait()
            # Each request to a paused guest would occupy one more of its program slots.
            if self._agent.is_responsive and (self._agent.is_clock_suspect or trio.current_time() >= read_at_s):
                self._agent.is_clock_suspect = False
                read_at_s = trio.current_time() + READ_INTERVAL_S
                with suppress(FormationError, trio.TooSlowError):
                    await self._correct()

    def _epoch_s(self) -> float:
        """The wall time at which the monotonic clock was zero. A step or a suspend changes it."""
        return self._clock.now_ns() / NS_PER_S - trio.current_time()

    async def _correct(self) -> None:
        guest_s, lag_s = await self._measure()
        if lag_s > ADVANCE_S_MIN:
            # This is faster and more exact than `STEP`, but an agent of version 0.1.0 ignores it.
            self._agent.refresh_nowait()
            guest_s, lag_s = await self._measure()
        if abs(lag_s) > SLEW_S_MAX:
            status, _ = await self._run(STEP, lag_s, guest_s, guest_s + RUN_TIMEOUT_S)
            log.debug("vm.clock_step", vm_id=self._vm_id, step_s=round(lag_s, 3), status=status)
            self._agent.refresh_nowait()
        elif abs(lag_s) > SLEW_S_MIN:
            await self._run((*ADJTIMEX, "-q", "-o"), lag_s)

    async def _measure(self) -> tuple[float, float]:
        """Return the guest's time, and how far it is certainly behind (negative: ahead). Zeros if it is to be left alone."""
        asked_at_s = trio.current_time()
        _, output = await self._run(ADJTIMEX)
        guest_s = _parse_time_s(output)
        if guest_s is None:
            return 0.0, 0.0
        earliest_s, latest_s = self._epoch_s() + asked_at_s, self._clock.now_ns() / NS_PER_S
        return guest_s, min(max(guest_s, earliest_s), latest_s) - guest_s

    async def _run(self, program: tuple[str, ...], *times_s: float) -> tuple[int, bytes]:
        arguments = (str(round(time_s * _US_PER_S)) for time_s in times_s)
        return await self._agent.run((*program, *arguments), timeout_s=RUN_TIMEOUT_S)


def _parse_time_s(output: bytes) -> float | None:
    """Parse the output of `ADJTIMEX`. Returns None if it is invalid, or if a time daemon in the guest controls the clock."""
    match {name: int(value) for name, value in _FIELD.findall(output)}:
        case {b"status": status, b"tv_sec": seconds, b"tv_usec": fraction} if status & _STA_UNSYNC:
            return seconds + fraction / (NS_PER_S if status & _STA_NANO else _US_PER_S)
    return None
