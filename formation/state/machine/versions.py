"""The version gate: a mixed-version cluster may use only the events that all its members know.

Every node applies the log, so a node that skipped an unknown event would diverge and stop at the next checkpoint. Each event
therefore declares the version that introduced it (`Event.since`), each node advertises its version (`NodeAdvertised`), and a
correct node never writes an event that a member would skip. An event's fields never change; add a new event instead.
"""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.errors import ConflictError
from formation.core.event import Event
from formation.core.event.base import release_of as release_of
from formation.core.spec import NodeRecord

# Node names that fit in one line of an error.
_NAMED_COUNT_MAX = 5


def describe_names(names: Iterable[str]) -> str:
    """List the first few node names in alphabetical order, for an error."""
    ordered = sorted(names)
    return ", ".join(ordered[:_NAMED_COUNT_MAX]) + (" and more" if len(ordered) > _NAMED_COUNT_MAX else "")


def check_known_to_all(kind: type[Event], members: Iterable[NodeRecord]) -> None:
    """Reject an event that is newer than any member, including offline ones, which may return with their old version.

    Raises:
      ConflictError: some members are too old. The message names them.
    """
    older = [node.name for node in members if release_of(node.version) < release_of(kind.since)]
    if older:
        raise ConflictError(
            f"{kind.verb} needs version {kind.since} on all nodes; older: {describe_names(older)}",
            hint="upgrade those nodes (formation node list shows versions), or remove them with formation voter",
        )
