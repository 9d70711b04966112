"""Lists backup sets, with the names of their holders and the reasons for which each point is kept."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

import msgspec

from formation.api.backups import GET_BACKUPS, LIST_BACKUPS, ShownBackups, ShownPoint
from formation.api.records import PointJson
from formation.core.ids import NodeId
from formation.core.model.copies import VOLUME_HISTORY, BackupSet, Point, PointRef
from formation.core.spec.service_backups import snapshot_point
from formation.node.features.backups.access import find_set
from formation.node.features.backups.points.extracts import Extracts
from formation.node.features.backups.points.service_records import services_in, shown_service
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode
from formation.state.machine.copies.history import inherited_points
from formation.state.machine.copies.retention import kept_reasons


class BackupRecords:
    """Handlers for the routes that list backups."""

    def __init__(self, local: LocalNode, extracts: Extracts) -> None:
        self._local, self._extracts = local, extracts

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_BACKUPS, self.get_backups, listed_by="set_id"),
            json_route(GET_BACKUPS, self.get_backup_set),
        )

    async def get_backups(self, request: RouteRequest) -> list[ShownBackups]:
        """List the backup sets of all accounts, including those of deleted VMs, of containers and of imported files."""
        used, view, rows = self._used(), self._local.state.view, []
        for backups in view.backup_sets():
            shown = self._shown(backups, used)
            rows += [shown, *(shown_service(view, service, shown) for service in services_in(view, backups))]
        if request.needs_older_form:
            await self._extracts.put_into(rows)
        return sorted(rows, key=lambda row: row["set_id"])

    async def get_backup_set(self, request: RouteRequest) -> ShownBackups:
        """Get a backup set by its id, which for a VM's set is the VM's id.

        Raises:
          NotFoundError: there is no such set.
        """
        view, set_id = self._local.state.view, request.path["id"]
        shown, service = self._shown(find_set(self._local, set_id), self._used()), view.service_backups(set_id)
        shown = shown if service is None else shown_service(view, service, shown)
        if request.needs_older_form:
            await self._extracts.put_into([shown])
        return shown

    def _used(self) -> Mapping[PointRef, list[str]]:
        """Return the reasons to keep each point that lie outside its own set."""
        used, view = defaultdict(list), self._local.state.view
        for ref in inherited_points(view.backup_sets(), view.volumes(), now_ms=self._local.now_ms()):
            used[ref].append(VOLUME_HISTORY)
        for backups in view.backup_sets():
            # That a VM would start from its own newest point goes without saying.
            if backups.head not in (None, PointRef(backups.set_id, backups.last_number)) and not backups.deleted_ms:
                assert backups.head is not None
                used[backups.head].append(f"start of {backups.name}")
            for node_id in filter(view.may_write, backups.needed or ()):
                for number in backups.needed_by(node_id):
                    used[PointRef(backups.set_id, number)].append(f"restore on {self._local.node_name(node_id)}")
        for spec in (vm.spec for vm in view.vms()):
            for snapshot in (each for each in spec.snapshots if each.saved):
                used[snapshot_point(spec, snapshot.name)].append(f"snapshot {snapshot.name} of {spec.name}")
        return used

    def _shown(self, backups: BackupSet, used: Mapping[PointRef, list[str]]) -> ShownBackups:
        local = self._local
        reasons = kept_reasons(backups.points, backups.policy, now_ms=local.now_ms())

        def shown(point: Point) -> ShownPoint:
            uses = used.get(PointRef(backups.set_id, point.number), ())
            away = (one for one in point.holders if one != local.node_id and not local.liveness.is_live(NodeId(one)))
            record: PointJson = msgspec.to_builtins(point)
            return {
                **record,
                "holder_names": [local.node_name(holder) for holder in point.holders],
                "unreachable": [local.node_name(holder) for holder in away],
                "kept_by": [*reasons.get(point.number, ()), *uses],
            }

        is_imported = bool(backups.points) and not backups.points[0].runner
        record: ShownBackups = msgspec.to_builtins(msgspec.structs.replace(backups, points=(), needed=msgspec.UNSET))
        points = [shown(point) for point in backups.points]
        return {
            **record,
            "points": points,
            "state": "active" if not backups.deleted_ms else "imported" if is_imported else "deleted",
            "expiry_ms": 0
            if all(point["name"] or VOLUME_HISTORY in point["kept_by"] for point in points)
            else backups.expires_ms,
            "owner_handle": local.handle_of(backups.owner),
        }
