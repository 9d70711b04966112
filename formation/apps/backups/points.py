"""An app's backups within the cluster: its releases, and the points of whichever VMs have had its volumes."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

from formation.api.backups import ShownBackups, ShownPoint
from formation.apps.backups.releases import services_of, volumes_of
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.backup.target.record import AppBackup, SavedVolume
from formation.client.backups.api import Backups
from formation.client.copies import set_of
from formation.client.copies.lookup import is_reachable
from formation.client.copies.resolver import Resolver
from formation.core.app import release_in_use, succeeded_jobs
from formation.core.crypto.keys import KeyPair
from formation.core.spec.service_backups import APP_BACKUP_NAME


class ClusterPoints:
    """Finds those backups."""

    def __init__(self, session: AppSession, observed: Observed, key: KeyPair) -> None:
        self._observed, self._key = observed, key
        self._backups = Backups(session.api, lambda: session.signer)
        self._catalog = Resolver(session.api, session.owner).catalog()
        unplaced = [row for row in session.volumes() if not row["node_id"]]
        self._unused = {row["name"] for row in unplaced if row["state"] in ("new", "attaching")}

    def times_ms(self) -> list[int]:
        """Return the times of the points of the app's volumes, oldest first."""
        return sorted({point["taken_ms"] for point in self._all_points()})

    def sizes_bytes(self, volume: str) -> dict[int, int]:
        """Return the sizes of the points that may have a volume, by their times."""
        return {point["taken_ms"]: point["size_bytes"] for _, point in self._points(volume)}

    def last_requested_ms(self) -> int | None:
        """Return the time of the last `back_up_in_cluster`."""
        matches = [APP_BACKUP_NAME.fullmatch(point["name"]) for point in self._all_points()]
        return max((int(match[1]) for match in matches if match), default=None)

    def find(self, until_ms: int | None, only: Collection[str] = ()) -> AppBackup | None:
        """Return the app as it was at a time, or as in the newest points; None if one of its volumes has no such point.

        Args:
          only: the volumes that need a point. Empty: all.
        """
        kept = self._observed.releases
        releases = [each for each in kept if until_ms is None or each.created_ms <= until_ms]
        if not releases and kept and any(time_ms <= (until_ms or 0) for time_ms in self.times_ms()):
            # Points outlive the records of their releases. The oldest one that is left comes closest.
            releases = [kept[0]]
        if not releases:
            return None
        release = release_in_use(releases)
        volumes = []
        for name in sorted(volumes_of(release.services)):
            if found := self._find_volume(name, until_ms):
                volumes.append(found)
            elif name not in self._unused and (not only or name in only):
                return None
        taken_ms = max((volume.taken_ms for volume in volumes), default=release.created_ms)
        if any(point["name"] == f"app-backup-{until_ms}" for point in self._all_points()):
            # The point of an idle VM is older, but was still current then.
            taken_ms = until_ms or taken_ms
        later = (each.created_ms for each in self._observed.releases if each.number > release.number)
        vms = [vm.record for vm in self._observed.members()]
        succeeded = succeeded_jobs(release, vms, until_ms=taken_ms, superseded_ms=min(later, default=math.inf))
        return AppBackup(
            app=self._observed.name, taken_ms=taken_ms, release=release, volumes=tuple(volumes), succeeded=succeeded
        )

    def _find_volume(self, name: str, until_ms: int | None) -> SavedVolume | None:
        def is_named(point: ShownPoint) -> bool:
            return point["name"] == f"app-backup-{until_ms}"

        def preference(pair: tuple[ShownBackups, ShownPoint]) -> tuple[bool, int]:
            _, point = pair
            return is_named(point), point["taken_ms"]

        for backups, point in sorted(self._points(name), key=preference, reverse=True):
            if until_ms is None or point["taken_ms"] <= until_ms or is_named(point):
                manifest, attachment = self._backups.contents(backups, point, key=self._key, is_whole=True)
                volumes = {each.name: each for each in attachment.spec.volumes}
                typed = set_of(backups)
                if name in dict(manifest.disks).keys() & volumes.keys() & set(attachment.spec.named_volumes):
                    return SavedVolume.of(volumes[name], typed, typed.points[backups["points"].index(point)])
        return None

    def _all_points(self) -> Iterator[ShownPoint]:
        for name in volumes_of(services_of(self._observed.releases)):
            for _, point in self._points(name):
                yield point

    def _points(self, volume: str) -> Iterator[tuple[ShownBackups, ShownPoint]]:
        """Yield the reachable points that may have a volume."""
        specs = [service.spec for service in services_of(self._observed.releases)]
        users = {spec.name for spec in specs if volume in spec.named_volumes}
        users |= {each["name"] for each in self._catalog.sets if volume in each["newest_disks"]}
        if history := self._catalog.of_volume(volume, users=users):
            yield from ((backups, point) for backups, point in history.points() if is_reachable(point))
