"""What a guest keeps for the host about each running container, and how long containers may take to stop. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from formation.core.model.process import stop_timeout_s
from formation.core.spec import VmRecord, VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.net.dns.index import targets_of
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.machine.start_order import LEVEL_COUNT_MAX

UNKNOWN_RECIPE = "unknown"
"""No spec has this digest, so the container counts as outdated."""
# A guest must not be able to delay a stop for longer than any spec can.
STOP_TIMEOUT_S_MAX = 3600

# The guest allows each level of dependencies this much beyond its timeout; see app_vm.c.
LEVEL_MARGIN_S = 10

_Number = Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class Note(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one start of a container; see `BootRequest`. Later versions may add fields."""

    generation: _Number = 0
    recipe: Annotated[str, msgspec.Meta(min_length=1)] = UNKNOWN_RECIPE
    run: _Number = 0
    started_ms: _Number = 0
    stop_timeout_s: Annotated[int, msgspec.Meta(ge=0, le=STOP_TIMEOUT_S_MAX)] = 0
    volumes: tuple[str, ...] = ()
    host_identity: str = ""
    """On the host: `HostView.identity`."""


def note_of(record: VmRecord, *, started_ms: int, host_identity: str = "") -> Note:
    """Return the note of a container that starts with its current spec."""
    spec, run = record.spec, record.status.job.open_run
    return Note(
        generation=spec.generation,
        recipe=boot_digest(spec),
        run=0 if run is None else run.number,
        started_ms=started_ms,
        stop_timeout_s=min(stop_timeout_s(spec.process), STOP_TIMEOUT_S_MAX),
        volumes=tuple(sorted(mounted_volumes(spec))),
        host_identity=host_identity,
    )


def parse_note(data: bytes) -> Note:
    """Parse a guest's untrusted copy. An invalid one gets its container restarted."""
    try:
        return msgspec.json.decode(data, type=Note)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return Note()


def total_stop_timeout_s(specs: Iterable[VmSpec]) -> int:
    """Return how long containers may take to stop, if each waits for those that depend on it."""
    named, total_s = [(name, spec) for spec in specs for name in targets_of(spec)], dict[str, int]()
    for _ in range(LEVEL_COUNT_MAX):
        below_s, total_s = total_s, {}
        for name, spec in named:
            rest_s = max((below_s.get(each.name, 0) for each in spec.depends_on), default=0)
            total_s[name] = max(total_s.get(name, 0), stop_timeout_s(spec.process) + LEVEL_MARGIN_S + rest_s)
    return min(max(total_s.values(), default=0), STOP_TIMEOUT_S_MAX)
