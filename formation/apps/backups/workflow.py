"""The part of `app restore` that a node carries out, once the client has fetched the data."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from formation.apps.backups.choice import Attempt, Replaced, remember
from formation.apps.backups.folders import Placing, place_deferred
from formation.apps.backups.replacement import UNDO_ENTRY, Replacement, ReplacementRequest
from formation.apps.engine.turn import Turn
from formation.apps.planning.data_progress import reported_progress
from formation.backup.folders.messages import FOLDER_VERB

KIND = "restore"


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner signs. It names no path, location or key."""

    identity: str
    """A digest of the backup and the options, by which a repeated command finds its workflow."""
    replacement: ReplacementRequest
    placings: tuple[Placing, ...]
    damaged_count: int
    """How many paths a salvage has found damaged in the volumes."""
    waiting: frozenset[str]
    """The services that wait for the next `up`."""
    attempt: Attempt
    """If it has `replaced`, only the release is deployed."""
    replaced: Replaced
    """What is added to it before a service starts."""

    @property
    def permits(self) -> list[tuple[str, str]]:
        """The verb and the object of each permit that its runner signs."""
        return [(FOLDER_VERB, each.task.digest) for each in self.placings]


def run_restore(turn: Turn, before_start: Callable[[], object] = lambda: None) -> int:
    """Handle the workflow of a restore, and return the number of the release that runs."""
    request, session = turn.request(RestoreRequest), turn.session

    def note_replaced(*, is_early: bool) -> None:
        undo_command = turn.journal.load(UNDO_ENTRY, str) or request.replaced.undo_command
        replaced = replace(request.replaced, undo_command=undo_command, is_early=is_early)
        remember(session, replace(request.attempt, replaced=replaced))

    def while_stopped() -> None:
        for placing in request.placings:
            place_deferred(session, placing, turn.report)
        before_start()
        note_replaced(is_early=request.replaced.is_early)

    needed: set[str] = set()
    for placing in request.placings:
        needed |= {placing.task.node_id, placing.folder_node_id}
    replacement = Replacement(turn, request.replacement, while_stopped=while_stopped, needed_nodes=needed)
    if request.attempt.replaced is None:
        number = replacement.run()
    else:
        note_replaced(is_early=True)
        number = replacement.deploy()
    if request.replaced.is_early or reported_progress(session.observe().members()) is not None:
        # The command that sees all data arrive forgets the attempt.
        note_replaced(is_early=True)
    else:
        remember(session, None)
    return number
