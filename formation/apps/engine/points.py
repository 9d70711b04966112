"""Takes points of an app's VMs in the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from formation.api.backups import TAKE_POINT
from formation.api.points import TAKE_APP_POINTS, TakenPoints
from formation.apps.engine.session import AppSession
from formation.backup.target.entries import APP_VERB
from formation.client.backups.jobs import await_line, start_job
from formation.client.intents import Account
from formation.client.vm_request import nodes_older_than
from formation.core.errors import ConflictError
from formation.core.units import format_names
from formation.releases import Capability

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress

_NAMED_COUNT_MAX = 4


def take_points(session: AppSession, vm_ids: Sequence[str], on_progress: OnProgress | None) -> TakenPoints:
    """Take a point of each VM, all at one moment."""
    account = Account(session.api, lambda: session.signer)
    if len(vm_ids) > 1:
        # A first point may take hours and several captures, for which the other VMs should not wait.
        _take_in_turn(session, account, vm_ids, on_progress)
    if older := nodes_older_than(Capability.COMMON_CAPTURE.since, session.nodes()):
        taken = _take_in_turn(session, account, vm_ids, on_progress)
        if len(vm_ids) > 1:
            names = format_names(older, count_max=_NAMED_COUNT_MAX)
            taken["warnings"].append(f"the services are saved one after another until you upgrade {names}")
        return taken
    body = msgspec.json.encode({"vm_ids": vm_ids})
    permit = account.permit(APP_VERB, session.name)
    lines = start_job(session.api, TAKE_APP_POINTS, session.name, body=[body], permit=permit)
    return await_line(lines, "result", on_progress)["result"]


def check_has_state(taken: TakenPoints) -> None:
    """Raise `ConflictError` if going back to these points would not bring back the state in the app's host folders."""
    if taken.get("lacks_state"):
        # The cause of an update's result is public, and the warning names paths.
        raise ConflictError(
            "the state in its host folders cannot be backed up", hint="formation status on its machine says why"
        )


def _take_in_turn(session: AppSession, account: Account, vm_ids: Sequence[str], on_progress: OnProgress | None) -> TakenPoints:
    taken = TakenPoints(numbers={}, warnings=[])
    for vm_id in vm_ids:
        lines = start_job(session.api, TAKE_POINT, vm_id, permit=account.permit("backup.create", vm_id))
        point = await_line(lines, "result", on_progress)["result"]
        taken["numbers"][vm_id] = point["number"]
        taken["warnings"] += point.get("warnings", [])
    return taken
