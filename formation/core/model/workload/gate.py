"""The gate: while an update may still go back to earlier data, its app gets no traffic, and so acknowledges no write. Pure.

Each node derives the gates from the replicated workflows. A gate therefore covers VMs that are created or fail over later, and
opens when its workflow ends, whoever ends it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Protocol

from formation.core.model.workload.member import AppMember
from formation.core.model.workload.workflow import Workflow

# How long a node holds a client's connection to an app behind a gate. Few clients wait this long for a response.
HOLD_S_MAX = 900.0


class Gate(StrEnum):
    """Which connections may cross an app's boundary. Its own services always reach each other."""

    OPEN = "open"
    DRAINING = "draining"
    """New ones from outside wait, and the others go on. A node passes through this before it closes a gate."""
    OUTBOUND_ONLY = "outbound-only"
    CLOSED = "closed"
    """None may, because a tunnel such as cloudflared brings requests in over an outbound connection."""

    @property
    def is_closed(self) -> bool:
        """Whether no client can reach the app."""
        return self in (Gate.OUTBOUND_ONLY, Gate.CLOSED)


Gates = Mapping[tuple[str, str], Gate]
"""The gates that are not open, by owner and app."""


class _Spec(Protocol):
    @property
    def app(self) -> AppMember | None: ...


class _Record(Protocol):
    """A `VmRecord`, whose module is in a higher layer."""

    @property
    def owner(self) -> str: ...
    @property
    def spec(self) -> _Spec: ...


def closes_gate(workflow: Workflow) -> bool:
    """Whether a workflow keeps traffic from its app now."""
    return workflow.is_changing and not workflow.is_ended


def gates_of(workflows: Iterable[Workflow]) -> Gates:
    """Return the gates that these workflows close."""
    closing = filter(closes_gate, workflows)
    return {(each.owner, each.app): Gate.OUTBOUND_ONLY if each.allows_egress else Gate.CLOSED for each in closing}


def gate_of(record: _Record, gates: Gates) -> Gate:
    """Return the gate of a VM's app."""
    return Gate.OPEN if record.spec.app is None else gates.get((record.owner, record.spec.app.app), Gate.OPEN)
