"""Backs up an app's data before a release changes it."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from formation.api.backups import GET_BACKUPS
from formation.client.apps.data.points import take_points
from formation.client.apps.planning.observed import ObservedVm, service_of
from formation.client.apps.progress import Reporter
from formation.client.apps.records import get_app
from formation.client.apps.session import Session
from formation.client.backup_sets.lookup import time_text
from formation.client.backup_sets.resolver import Resolver
from formation.client.backups.targets import Targets
from formation.core.app import Outcome
from formation.core.errors import FormationError, NotFoundError
from formation.core.event import PointNamed

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress

POINT_PREFIX = "before-release-"
_POINT_NAME = re.compile(f"{POINT_PREFIX}([0-9]+)")


@dataclass(eq=False)
class ReleaseBackups:
    """The backups of the release with this number. `beat` is called often while one is made."""

    session: Session
    report: Reporter
    number: int
    beat: Callable[[], None]
    _named: set[str] = field(default_factory=set)
    """The ids of the VMs that have got this release's named point."""

    def take_point(self, vm: ObservedVm, *, is_kept: bool) -> str:
        """Take a point of a VM. Return the name under which this release keeps the VM's data, or else nothing.

        The first named point is of all the app's VMs with copies, so that their data fits together.
        """
        vm_id, name, started_s = vm.record.vm_id, f"{POINT_PREFIX}{self.number}", time.monotonic()
        # A repair has the number of the release that it restores, whose point must stay.
        if is_kept and self.number not in self._named_points(vm_id):
            for each_id, number in self._take_with_others(vm).items():
                self._expire_old_points(each_id, self._named_points(each_id))
                self.session.submit(PointNamed(number=number, name=name), each_id)
                self._named.add(each_id)
        else:
            self._take(vm, [])
        is_named = is_kept and vm_id in self._named
        done = f"backed up {vm.spec.name} as {name}" if is_named else f"backed up {vm.spec.name}"
        self.report("done", service_of(vm.spec), done, since_s=started_s)
        return name if is_named else ""

    def send_to_targets(self, vm: ObservedVm) -> bool:
        """Back up the app to its targets, for a VM whose point does not fit in the cluster. Return whether any has it."""
        session, service, started_s = self.session, service_of(vm.spec), time.monotonic()
        try:
            rows = Targets(session.api, lambda: session.signer).back_up(session.name, on_progress=self._progress(session.name))
        except FormationError:
            return False
        for row in rows:
            if "failure" not in row:
                for warning in row.get("warnings", ()):
                    self.report("warning", service, warning)
                done = f"backed up {session.name} to {row['target']} at {time_text(row['taken_ms'])}"
                self.report("done", service, done, since_s=started_s)
                return True
        return False

    def _take_with_others(self, vm: ObservedVm) -> dict[str, int]:
        """Another service's trouble does not stop the release, which may be its fix."""
        members = () if self._named else self.session.observe().members()
        other_ids = [each.record.vm_id for each in members if each.has_copies and each.spec.name != vm.spec.name]
        other_ids = [vm_id for vm_id in other_ids if self.number not in self._named_points(vm_id)]
        try:
            return self._take(vm, other_ids)
        except FormationError as exc:
            if not other_ids:
                raise
            numbers = self._take(vm, [])
            self.report("warning", service_of(vm.spec), f"{vm.spec.name} is saved without the other services: {exc.message}")
            return numbers

    def _take(self, vm: ObservedVm, other_ids: Sequence[str]) -> dict[str, int]:
        taken = take_points(self.session, [vm.record.vm_id, *other_ids], self._progress(vm.spec.name))
        for warning in taken["warnings"]:
            self.report("warning", service_of(vm.spec), warning)
        return taken["numbers"]

    def _progress(self, subject: str) -> OnProgress:
        started_s = time.monotonic()

        def tick(*_: object) -> None:
            self.beat()
            self.report("waiting", "", f"the backup of {subject}", since_s=started_s)

        return tick

    def _named_points(self, vm_id: str) -> dict[int, int]:
        """Return the numbers of the points that releases have taken, by release."""
        try:
            points = self.session.api.fetch(GET_BACKUPS, vm_id)["points"]
        except NotFoundError:
            return {}
        return {int(found[1]): point["number"] for point in points if (found := _POINT_NAME.fullmatch(point["name"]))}

    def _expire_old_points(self, vm_id: str, own: dict[int, int]) -> None:
        """Leave earlier points to the retention rule, because a VM has few named ones.

        Three stay: the last applied release's, the newest, and the first one after that release, from before any failure.
        """
        app = get_app(self.session.api, self.session.owner, self.session.name)
        applied = max((each.number for each in app.releases if each.outcome is Outcome.APPLIED), default=0) if app else 0
        with suppress(NotFoundError):
            kept = {applied, min((number for number in own if number > applied), default=0), max(own, default=0)}
            for backups, point in Resolver(self.session.api, self.session.owner).catalog().of_vm(vm_id).points():
                if (found := _POINT_NAME.fullmatch(point["name"])) and int(found[1]) not in kept:
                    self.session.submit(PointNamed(number=point["number"], name=""), backups["set_id"])
