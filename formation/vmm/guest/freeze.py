"""Flushes a guest's file systems, and freezes its volumes so that their disks hold exactly what its programs have written.

Writes to a frozen volume wait; reads and everything else continue. The guest thaws by itself when its input ends, as when the
node dies, or after `FREEZE_S_MAX`. The script uses the runtime's busybox, which the guests of every release have.

On the host, a frozen file system would outlive a killed app. The containers are paused there instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import trio

from formation.core.errors import FormationError
from formation.core.model.guest_exec import Frame, Kind, Program
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM, ON_HOST_FILE, SYNC_PROGRAM
from formation.vmm.guest.agent import GuestAgent, GuestProgram

# A memory card writes the dirty pages of a guest with 8 GiB in this time.
FLUSH_S_MAX = 120
# A capture takes well under a second, except on Cloud Hypervisor without reflinks.
FREEZE_S_MAX = 30
FROZEN = b"frozen\n"
# Of 2 ms each. A process pauses when it has left the kernel.
_PAUSE_WAIT_COUNT_MAX = 2500

# Each level of the recursion freezes one volume, and thaws it on the way back. Its working directory keeps the volume mounted.
# The exit status is 0 only if all volumes were still frozen when the node sent its line.
_HOLD = rf"""
trap '' HUP PIPE TERM
echo -1000 >/proc/self/oom_score_adj
hold() {{
    if [ $# = 0 ]; then
        echo frozen && read -r -t {FREEZE_S_MAX} line
        return
    fi
    cd "$1" && {BUSYBOX_PROGRAM} fsfreeze --freeze . || return
    shift
    (hold "$@")
    status=$?
    {BUSYBOX_PROGRAM} fsfreeze --unfreeze . && return $status
}}
if [ -e {ON_HOST_FILE} ]; then
    cd /sys/fs/cgroup/containers && echo 1 >cgroup.freeze || exit
    waits=0
    until {BUSYBOX_PROGRAM} grep -q 'frozen 1' cgroup.events || [ $((waits += 1)) -gt {_PAUSE_WAIT_COUNT_MAX} ]; do
        {BUSYBOX_PROGRAM} usleep 2000
    done
    [ $waits -le {_PAUSE_WAIT_COUNT_MAX} ] && {AGENT_PROGRAM} volumes sync && hold
    status=$?
    echo 0 >cgroup.freeze
    exit $status
fi
seen=/dev/vda
while read -r device path type options rest; do
    case "$seen " in *"$device "*) continue ;; esac
    path=${{path//\\040/ }}
    case "$device $type $options" in /dev/vd*" ext4 rw"*) [ -d "$path" ] || continue ;; *) continue ;; esac
    seen="$seen $device"
    set -- "$@" "$path"
done </proc/self/mounts
hold "$@"
"""
# The agent kills the session of a program whose node is gone, so the script that thaws needs a session of its own.
FREEZE_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", '"$0" setsid "$0" sh -c "$1"; exit $?', BUSYBOX_PROGRAM, _HOLD)


class Freezer:
    """Prepares one guest for one capture. A guest that fails is still captured, so no method raises."""

    def __init__(self, agent: GuestAgent) -> None:
        self._agent = agent
        self.is_flushed = False
        self.failure = ""
        """What went wrong, as a phrase that follows the guest's name. Nothing more is attempted then."""
        self.frozen_s = 0.0
        """An upper bound of the time for which the volumes were frozen."""

    async def flush(self) -> None:
        """Wait until the guest has written its cached data to its disks, shared volumes and host folders."""
        if self.failure:
            return
        with self._attempt("flush its writes", FLUSH_S_MAX):
            await self._agent.wait_handshake()
            status, _ = await self._agent.run(SYNC_PROGRAM, timeout_s=FLUSH_S_MAX)
            if status != 0:
                raise FormationError(f"sync ended with status {status}")
            self.is_flushed = True

    @asynccontextmanager
    async def frozen(self) -> AsyncIterator[None]:
        """Keep the volumes frozen. Call `flush` first, because writes also wait while a freeze flushes."""
        started_s = trio.current_time()
        async with AsyncExitStack() as stack:
            program = None if self.failure else await self._freeze(stack)
            yield
            if program is not None:
                await self._thaw(program)
                self.frozen_s = trio.current_time() - started_s

    async def _freeze(self, stack: AsyncExitStack) -> GuestProgram | None:
        with self._attempt("freeze its volumes", FREEZE_S_MAX):
            program = await stack.enter_async_context(self._agent.start(Program(arguments=FREEZE_PROGRAM, folder="/")))
            if (await next_output(program)).data != FROZEN:
                raise FormationError("fsfreeze failed")
        if self.failure:
            await stack.aclose()
            return None
        return program

    async def _thaw(self, program: GuestProgram) -> None:
        with self._attempt("keep its volumes frozen", FREEZE_S_MAX):
            await program.send(Frame(Kind.DATA, b"\n"))
            if await next_output(program) != Frame(Kind.EXIT, b"\0"):
                raise FormationError(f"the capture took more than {FREEZE_S_MAX} s")

    @contextmanager
    def _attempt(self, action: str, limit_s: int) -> Iterator[None]:
        try:
            with trio.fail_after(limit_s):
                yield
        except trio.TooSlowError:
            self.failure = f"could not {action} within {limit_s} s"
        except FormationError as exc:
            self.failure = f"could not {action} ({exc.message})"


async def next_output(program: GuestProgram) -> Frame:
    """Return the next standard output or the exit status."""
    while (frame := await program.receive()).kind is Kind.ERROR_DATA:
        await trio.lowlevel.checkpoint()
    return frame
