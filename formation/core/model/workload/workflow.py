"""Workflows: changes of several steps that an owner signs once, and that a runner carries out.

A runner never has the account's key. Each *turn* registers a key of its own, which acts for the account only inside the
workflow's scope, and only until the next turn. See docs/internals/workflows.md.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec

from formation.core.model.copies import PointRef

# Each fits in one intent of 64 KiB. A request shares its intent with the scope.
REQUEST_SIZE_MAX_BYTES = 56 * 1024
JOURNAL_SIZE_MAX_BYTES = 32 * 1024
RESULT_SIZE_MAX_BYTES = 4 * 1024
# Twice the largest committee.
RUNNER_COUNT_MAX = 64

_Text = Annotated[str, msgspec.Meta(max_length=128)]


class Purpose(StrEnum):
    """The first part of a workflow's name. It selects the rules of its scope."""

    CHANGE = "change"
    UPDATE = "update"
    EXPIRY = "expiry"
    DRILL = "drill"


class NeededPoint(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A point that a node is to restore."""

    point: PointRef
    node_id: _Text


class NeededSecrets(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Secrets of a release that is not recorded yet, and the only nodes that may have them."""

    digest: _Text
    only_on: tuple[_Text, ...]


class Scope(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the owner permits beyond the rules of the workflow's purpose, and what must be kept for it."""

    grants: bytes = b""
    """The concatenated fingerprints of the permitted facts; see `core.spec.facts`."""
    excluded: tuple[_Text, ...] = ()
    """The services whose images an update must not change."""
    updates_kernel: bool = False
    """Whether an update may update the guest kernel of the account's own nodes."""
    images: tuple[_Text, ...] = ()
    secrets: tuple[NeededSecrets, ...] = ()
    points: tuple[NeededPoint, ...] = ()


class Workflow(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A workflow's record in the replicated state. All of it is public."""

    owner: str
    name: str
    """Unique within the account: `change/APP`, `update/APP`, `expiry/APP` or `drill/NODE/TARGET`."""
    workflow_id: str
    app: str
    """Empty for a drill."""
    kind: str
    request: bytes = b""
    """Like `kind`, `journal` and `result`, it means nothing to the state machine."""
    scope: Scope = Scope()
    nodes: tuple[str, ...] = ()
    """The nodes that may claim it. The first is preferred."""
    admits_own_nodes: bool = False
    """Whether any node may claim it that presents the account's `Ownership`."""
    due_ms: int = 0
    """When it is to run; 0: now."""
    turn: int = 0
    runner: str = ""
    """The node that has the turn, or had the last one; empty: the client, or nobody yet."""
    key: bytes = b""
    """The turn's 32-byte Ed25519 key; empty: it is unclaimed."""
    try_count: int = 0
    """The turns since it was started or last postponed."""
    revision: int = 0
    """Grows with each event. Nodes take over when it stops growing."""
    started_ms: int = 0
    """When it was started, in consensus time. It moves with the steps of that time, which therefore do not age it."""
    changed_ms: int = 0
    """The consensus time of the last event."""
    journal: bytes = b""
    is_changing: bool = False
    """An update is in the middle of changing the live app."""
    changing_ms: int = 0
    """The consensus time at which that began."""
    allows_egress: bool = False
    """Whether the app may connect to others meanwhile."""
    is_overtaken: bool = False
    """The owner has changed the app during this attempt of an update, which must leave it alone until it is postponed."""
    is_applied: bool = False
    """A change has applied its release, and may only tidy up."""
    is_revoked: bool = False
    """The key that started it has been replaced. Nobody can claim it, and it stays so that the owner is told."""
    is_ended: bool = False
    result: bytes = b""
    """Empty if it was cancelled or superseded."""

    @property
    def purpose(self) -> Purpose:
        """What the workflow is for."""
        return Purpose(self.name.partition("/")[0])

    @property
    def is_active(self) -> bool:
        """Whether it has a runner, or can get one."""
        return not (self.is_ended or self.is_revoked)


def change_name(app: str) -> str:
    """Return the name of the workflow that releases, restores, creates or removes an app."""
    return f"{Purpose.CHANGE}/{app}"


def update_name(app: str) -> str:
    """Return the name of the workflow that keeps an app's images up to date."""
    return f"{Purpose.UPDATE}/{app}"


def expiry_name(clone: str) -> str:
    """Return the name of the workflow that removes a clone."""
    return f"{Purpose.EXPIRY}/{clone}"
