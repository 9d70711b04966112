"""The part of `app restore` that a node carries out, once the client has fetched the data."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from formation.backup.folders.messages import FOLDER_VERB
from formation.client.apps.backups.choice import remember
from formation.client.apps.backups.folders import Placing, place_deferred
from formation.client.apps.backups.replacement import Replacement, ReplacementRequest
from formation.client.apps.engine.turn import Turn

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

    @property
    def permits(self) -> list[tuple[str, str]]:
        """The verb and the object of each permit that its runner signs."""
        return [(FOLDER_VERB, each.task.digest) for each in self.placings]


def run_restore(turn: Turn, before_start: Callable[[], object] = lambda: None) -> int:
    """Handle the workflow of a restore, and return the number of the release that runs."""
    request = turn.request(RestoreRequest)

    def while_stopped() -> None:
        for placing in request.placings:
            place_deferred(turn.session, placing, turn.report)
        before_start()

    needed = {node_id for each in request.placings for node_id in (each.task.node_id, each.folder_node_id)}
    number = Replacement(turn, request.replacement, while_stopped=while_stopped, needed_nodes=needed).run()
    remember(turn.session, None)
    return number
