"""Asks a guest what its service does with its files. It needs only programs that the guests of every release have.

A sample has the names of the service's files, so it is never stored.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from formation.core.model.guest_exec import BUSYBOX, GUEST_HOME

# A library has millions of files. State is near the top of its directory.
DEPTH_MAX = 4
FILES_PER_DEPTH_MAX = 150
OPEN_FILE_COUNT_MAX = 2000
# A disk may have to spin up.
TIMEOUT_S = 60

# The link `namespaces` is made at each start of the service. An app on the host has its own `btime`, which counts.
_SCRIPT = f"""
b=$0
$b date '+now %s'
$b grep -hs '^btime ' /proc/stat {GUEST_HOME}/btime
$b stat -c 'started %Y' {GUEST_HOME}/namespaces
$b ip -o addr
pids=$($b find {GUEST_HOME}/cgroup/service -name cgroup.procs -exec $b cat {{}} +)
[ -z "$pids" ] || $b stat -c 'open %A %N' $($b printf '/proc/%s/fd/* ' $pids) | $b grep "^open l.w.* -> '/" |
    $b head -n {OPEN_FILE_COUNT_MAX}
for path; do
    [ ! -f "$path" ] || echo "$path"
    [ ! -d "$path" ] || for depth in {" ".join(map(str, range(1, DEPTH_MAX + 1)))}; do
        $b find "$path/" -xdev -mindepth $depth -maxdepth $depth -type f | $b head -n {FILES_PER_DEPTH_MAX}
    done
done | $b tr '\\n' '\\0' | $b xargs -0r $b stat -Lc 'file %X %Y %n'
echo end
"""
_TIME = re.compile(r"^(now|btime|started) ([0-9]{1,12})$", re.MULTILINE)
_ADDRESS = re.compile(r"^[0-9]+: \S+ +inet6? ([0-9a-f.:]{2,45})[/ ]", re.MULTILINE)
_OPEN = re.compile(r"^open \S+ '/proc/[0-9]+/fd/[0-9]+' -> '(/.*)'$", re.MULTILINE)
_FILE = re.compile(r"^file (-?[0-9]{1,12}) (-?[0-9]{1,12}) (/.*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class FileTimes:
    """When a file was last read and written. Only a sealed clone notes reads."""

    read_s: int
    written_s: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSample:
    """One reading. Times are seconds since the Unix epoch, by the guest's clock."""

    now_s: int
    booted_s: int
    started_s: int | None
    """When the service last started; None: the guest does not say."""
    addresses: frozenset[str]
    open_files: frozenset[str]
    """Those that it can write to."""
    files: Mapping[str, FileTimes]


def sample_program(paths: Sequence[str]) -> tuple[str, ...]:
    """Return the command that takes a sample, with these files and the first ones in these directories."""
    return (BUSYBOX, "timeout", str(TIMEOUT_S), BUSYBOX, "sh", "-c", _SCRIPT, BUSYBOX, *paths)


def parse_sample(output: bytes) -> ServiceSample | None:
    """Parse the untrusted output of `sample_program`. None: it is incomplete."""
    text = output.decode(errors="surrogateescape")
    times = {name: int(value) for name, value in _TIME.findall(text)}
    if not text.endswith("\nend\n") or not times.keys() >= {"now", "btime"}:
        return None
    return ServiceSample(
        now_s=times["now"],
        booted_s=times["btime"],
        started_s=times.get("started"),
        addresses=frozenset(_ADDRESS.findall(text)),
        open_files=frozenset(path for path in _OPEN.findall(text) if not path.endswith(" (deleted)")),
        files={path: FileTimes(int(read_s), int(written_s)) for read_s, written_s, path in _FILE.findall(text)},
    )
