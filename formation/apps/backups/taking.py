"""Backs up an app that has no target, within the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from formation.api.backups import SentBackup
from formation.apps.engine.points import take_points
from formation.apps.engine.session import AppSession
from formation.client.copies.resolver import Resolver
from formation.client.intents import now_ms
from formation.core.errors import ConflictError
from formation.core.event import PointNamed
from formation.core.spec.service_backups import APP_BACKUP_NAME

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress

# A VM has 16 names, which releases and its owner also use.
NAMED_COUNT_MAX = 5


def back_up_in_cluster(session: AppSession, on_progress: OnProgress | None) -> SentBackup:
    """Take and name a point of each of an app's VMs that has volumes."""
    members = {vm.record.vm_id for vm in session.observe().members()}
    if not members:
        raise ConflictError(
            f"{session.name} is down, and there is no backup target", hint="formation backup target add NAME LOCATION"
        )
    vm_ids = sorted({row["vm_id"] for row in session.volumes() if row["state"] == "attached"} & members)
    taken = take_points(session, vm_ids, on_progress)
    taken_ms = now_ms()
    for vm_id, number in taken["numbers"].items():
        session.submit(PointNamed(number=number, name=f"app-backup-{taken_ms}"), vm_id)
        # The points of the VMs that this one has replaced count too.
        points = Resolver(session.api, session.owner).catalog().of_vm(vm_id).points()
        named = [(backups["set_id"], point) for backups, point in points if APP_BACKUP_NAME.fullmatch(point["name"])]
        for set_id, point in named[:-NAMED_COUNT_MAX]:
            session.submit(PointNamed(number=point["number"], name=""), set_id)
    return {"target": "", "node": "", "taken_ms": taken_ms, "sent_bytes": 0, "warnings": taken["warnings"]}
