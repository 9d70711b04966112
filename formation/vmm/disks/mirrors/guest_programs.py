"""What an app VM's guest does for its mirror besides storing files. The scripts use the busybox that every release has."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

import trio

from formation.core.errors import FormationError, HostError
from formation.core.model.guest_exec import Frame, Kind, Program
from formation.core.model.workload.container import SHARES_DIRECTORY
from formation.core.share import SHARED_FILE
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.vmm.guest.agent import GuestAgent, GuestProgram
from formation.vmm.guest.freeze import next_output

# Most clients allow more. In this time, the host compares over 10 GiB of changed files that it has cached.
PAUSE_S_MAX = 10
# A process stops as soon as it leaves the kernel. One that waits for a dead file server never does.
PAUSE_WAIT_S_MAX = 4.0
SCRIPT_TIMEOUT_S = 60.0
# A clone copies a library's databases.
COPY_TIMEOUT_S = 3600.0
PAUSED = b"paused\n"

# The arguments are the folders whose mapped pages are flushed. The status is 0 only if the pause lasted until the node's line.
_HOLD = f"""
trap '' HUP PIPE TERM
echo -1000 >/proc/self/oom_score_adj
cd /sys/fs/cgroup/containers && echo 1 >cgroup.freeze || exit
(
    until {{ read -r _ && read -r _ frozen; }} <cgroup.events && [ "$frozen" = 1 ]; do
        read -r wanted <cgroup.freeze && [ "$wanted" = 1 ] && {BUSYBOX_PROGRAM} usleep 2000 || exit
    done
    [ $# = 0 ] || {BUSYBOX_PROGRAM} sync -f "$@"
    echo paused
) &
read -r -t {PAUSE_S_MAX} line
status=$?
echo 0 >cgroup.freeze
exit $status
"""
# The agent kills the session of a program whose node is gone, so the script that resumes needs a session of its own.
PAUSE_PROGRAM = (
    BUSYBOX_PROGRAM,
    "sh",
    "-c",
    'script=$1; shift; "$0" setsid "$0" sh -c "$script" sh "$@"; exit $?',
    BUSYBOX_PROGRAM,
    _HOLD,
)
# The link of a descriptor has the mode in which the file is open.
_OPENED = r"""
"$0" find /proc/[0-9]*/fd -type l -perm -600 -exec "$0" stat -c %N {} + 2>/dev/null |
    "$0" sed -n "/ -> '\/dev\//d; s/^[^>]*> '\(\/.*\)'$/\1/p" | "$0" sort -u
"""
OPENED_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", _OPENED, BUSYBOX_PROGRAM)
# Runs a program once in a boot, also if the node restarts. The arguments are a share and the program.
_ONCE = 'marker=/run/formation/formation/mirrored-$1; shift; [ -e "$marker" ] || { "$@" && : >"$marker"; }'
ONCE_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", _ONCE, BUSYBOX_PROGRAM)
_COPY = """
from=$1 to=$2; shift 2
for path; do
    "$0" rm -rf "$to/$path" || exit
    [ ! -e "$from/$path" ] || { "$0" mkdir -p "$("$0" dirname "$to/$path")" && "$0" cp -a "$from/$path" "$to/$path"; } || exit
done
"""
COPY_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", _COPY, BUSYBOX_PROGRAM)


@dataclass(slots=True)
class Pause:
    """How a pause went."""

    failure: str = ""
    """Why the services may have run during it."""
    hint: str = "keep its largest databases in volumes"
    duration_s: float = 0.0


@asynccontextmanager
async def paused(agent: GuestAgent, pause: Pause, *, flushed: Iterable[str]) -> AsyncIterator[None]:
    """Keep all containers paused, or else note why not. The guest resumes by itself if the node dies, or after `PAUSE_S_MAX`.

    Args:
      flushed: the shares whose files must have what the services have written to mapped pages.
    """
    arguments = (*PAUSE_PROGRAM, *(f"{SHARES_DIRECTORY}/{share}" for share in flushed))
    started_s = trio.current_time()
    agent.containers_resumed = trio.Event()
    async with AsyncExitStack() as stack:
        stack.callback(agent.containers_resumed.set)
        program = None
        with trio.move_on_after(PAUSE_WAIT_S_MAX), suppress(FormationError):
            started = await stack.enter_async_context(
                agent.start(Program(arguments=arguments, folder="/"), is_for_containers=True)
            )
            program = started if (await next_output(started)).data == PAUSED else None
        if program is None:
            pause.failure = "its services could not be paused"
            pause.hint = "the machine may have been too busy; make a new backup with formation app backup"
            await stack.aclose()
            pause.duration_s = trio.current_time() - started_s
        yield
        if program is not None:
            pause.failure = "" if await _resume(program) else f"it took longer than the pause of {PAUSE_S_MAX} s"
            pause.duration_s = min(trio.current_time() - started_s, PAUSE_S_MAX)


async def opened_files(agent: GuestAgent) -> list[bytes]:
    """Return the paths, in their containers, of the files that are open for reading and writing. Raises `FormationError`."""
    return (await _run(agent, OPENED_PROGRAM, "list its open files", SCRIPT_TIMEOUT_S)).splitlines()


async def cover(agent: GuestAgent, share: str, directory: str, kept: Iterable[bytes]) -> None:
    """Show later containers a directory in place of a share, except for its `kept` paths. Raises `FormationError`."""
    program = (AGENT_PROGRAM, "volumes", "cover", share, directory, *_as_arguments(kept))
    await _run(agent, (*ONCE_PROGRAM, share, *program), "mount the copy", SCRIPT_TIMEOUT_S)


async def cover_file(agent: GuestAgent, share: str, directory: str) -> None:
    """Do the same for a host file. Its share is a directory, or the file itself if a folder around it has the server."""
    try:
        await cover(agent, share, directory, ())
    except HostError:
        await cover(agent, share, f"{directory}/{SHARED_FILE}", ())


async def copy_over(agent: GuestAgent, share: str, directory: str, paths: Iterable[bytes]) -> None:
    """Replace paths of an overlaid share with those in a directory. Raises `FormationError`."""
    program = (*COPY_PROGRAM, directory, f"{SHARES_DIRECTORY}/{share}", *_as_arguments(paths))
    await _run(agent, (*ONCE_PROGRAM, share, *program), "copy the databases", COPY_TIMEOUT_S)


def _as_arguments(paths: Iterable[bytes]) -> list[str]:
    return [path.decode(errors="replace") for path in paths]


async def _resume(program: GuestProgram) -> bool:
    with trio.move_on_after(PAUSE_S_MAX), suppress(FormationError):
        await program.send(Frame(Kind.DATA, b"\n"))
        return await next_output(program) == Frame(Kind.EXIT, b"\0")
    return False


async def _run(agent: GuestAgent, arguments: tuple[str, ...], action: str, timeout_s: float) -> bytes:
    try:
        status, output = await agent.run(arguments, timeout_s=timeout_s)
    except trio.TooSlowError as exc:
        raise HostError(f"the guest did not {action} in time", hint="formation vm restart") from exc
    if status != 0:
        raise HostError(f"the guest could not {action} (status {status})", hint="formation vm restart")
    return output
