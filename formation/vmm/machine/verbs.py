"""Which operations are valid in which VM phase.

The API checks this before submitting an intent, so that the user gets an immediate error. `next_step` handles intents that are
submitted anyway.
"""

from __future__ import annotations

from enum import StrEnum

from formation.core.errors import ConflictError
from formation.core.own_names import own_name
from formation.core.spec import VmPhase


class Verb(StrEnum):
    """An operation that a user can request for a VM."""

    START = "start"
    STOP = "stop"
    RESTART = "restart"
    PAUSE = "pause"
    DELETE = "delete"
    CONSOLE = "console"


_EVERY = frozenset(VmPhase)
_ENDED = frozenset({VmPhase.DELETING, VmPhase.GONE})

LEGAL: dict[Verb, frozenset[VmPhase]] = {
    # A stopping VM starts again once it has stopped, and a paused one resumes. An unknown one may be down; its node decides.
    Verb.START: frozenset({VmPhase.STOPPED, VmPhase.STOPPING, VmPhase.FAILED, VmPhase.PAUSED, VmPhase.UNKNOWN}),
    Verb.STOP: _EVERY - _ENDED - {VmPhase.STOPPED, VmPhase.STOPPING},
    # Restarting a stopped VM starts it.
    Verb.RESTART: _EVERY - _ENDED,
    # Only a running VM has memory to keep.
    Verb.PAUSE: frozenset({VmPhase.RUNNING}),
    Verb.DELETE: _EVERY - _ENDED,
    Verb.CONSOLE: frozenset({VmPhase.BOOTING, VmPhase.RUNNING, VmPhase.PAUSED, VmPhase.STOPPING}),
}

_HINT: dict[Verb, str] = {
    Verb.START: "restart it with: formation vm restart",
    Verb.STOP: "start it with: formation vm start",
    Verb.RESTART: "list the VMs with: formation vm list",
    Verb.PAUSE: "only a running VM can be paused; wait for it with: formation vm wait",
    Verb.DELETE: "list the VMs with: formation vm list",
    Verb.CONSOLE: "see its last output with: formation vm logs",
}


def check_verb(verb: Verb, phase: VmPhase, *, name: str) -> None:
    """Raise `ConflictError` if the operation is invalid in this phase."""
    if phase not in LEGAL[verb]:
        raise ConflictError(f"cannot {verb} {own_name(name)}: it is {_sentence(phase)}", hint=_HINT[verb])


def _sentence(phase: VmPhase) -> str:
    match phase:
        case VmPhase.GONE:
            return "deleted"
        case VmPhase.DELETING:
            return "being deleted"
        case VmPhase.UNKNOWN:
            return "on an unreachable node"
        case VmPhase.PENDING:
            return "waiting for a node"
        case VmPhase.STANDBY:
            return "a standby replica"
        case _:
            return str(phase)
