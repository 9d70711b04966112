"""Backs up an app's data before a release changes it."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from formation.api.backups import GET_BACKUPS
from formation.apps.engine.effects import Effects
from formation.apps.engine.points import take_points
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_app
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import ObservedVm, service_of
from formation.client.backups.targets import Targets
from formation.client.copies.lookup import time_text
from formation.client.copies.resolver import Resolver
from formation.core.app import Outcome
from formation.core.errors import FormationError, NotFoundError
from formation.core.event import PointNamed
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.client.backups.files import OnProgress

POINT_PREFIX = "before-release-"
COMPANION_PREFIX = "with-release-"
"""Names the point of a VM that the release has not changed. Such points must not displace those from before its own updates."""


@dataclass(eq=False)
class ReleaseBackups:
    """The backups of the release with this number. `beat` is called often while one is made."""

    session: AppSession
    report: Reporter
    number: int
    beat: Callable[[], None]
    effects: Effects
    _companions: dict[str, int] | None = None
    """The numbers of the other VMs' points from the moment of the first named point, by VM id; None before that moment."""

    def take_point(self, vm: ObservedVm, *, is_kept: bool) -> str:
        """Take a point of a VM. Return the name under which this release keeps the VM's data, or else nothing.

        All named points of a release are from one moment, so that their data fits together.
        """
        vm_id = vm.record.vm_id
        started_s = time.monotonic()
        name = ""
        done = f"backed up {own_name(vm.spec.name)}"
        # A repair has the number of the release that it restores, whose point must stay.
        if is_kept and self.number not in self._named_points(vm_id, POINT_PREFIX):
            name = self._name(vm_id, self._point_to_keep(vm), POINT_PREFIX)
            done += f" as {name}"
        else:
            self._take(vm, [])
        self.report("done", service_of(vm.spec), done, since_s=started_s)
        return name

    def keep(self, vm_id: str, number: int) -> None:
        """Name a VM's point after this release, in place of one that an earlier attempt has taken."""
        earlier = self._named_points(vm_id, POINT_PREFIX).get(self.number)
        if earlier == number:
            return
        if earlier is not None:
            self.session.submit(PointNamed(number=earlier, name=""), vm_id)
        self._name(vm_id, number, POINT_PREFIX)

    def send_to_targets(self, vm: ObservedVm) -> bool:
        """Back up the app to its targets, for a VM whose point does not fit in the cluster. Return whether any has it."""
        session = self.session
        service = service_of(vm.spec)
        started_s = time.monotonic()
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
                if not self.effects.restore_options:
                    self.effects.restore_options = f"--from {row['target']} --at {time_text(row['taken_ms'])}"
                return True
        return False

    def _point_to_keep(self, vm: ObservedVm) -> int:
        vm_id = vm.record.vm_id
        if self._companions is None:
            return self._take_with_others(vm)
        # The VM's copies still need its last writes.
        number = self._take(vm, [])[vm_id]
        if vm_id in self._companions:
            number = self._companions.pop(vm_id)
            self.session.submit(PointNamed(number=number, name=""), vm_id)
        return number

    def _take_with_others(self, vm: ObservedVm) -> int:
        """Another service's trouble does not stop the release, which may be its fix."""
        vm_id = vm.record.vm_id
        companions = {}
        with_copies = [each.record.vm_id for each in self.session.observe().members() if each.has_copies]
        other_ids = [each for each in with_copies if each != vm_id and not self._has_companion_point(each)]
        try:
            numbers = self._take(vm, other_ids)
            for other_id in other_ids:
                self._name(other_id, numbers[other_id], COMPANION_PREFIX)
                companions[other_id] = numbers[other_id]
        except FormationError as exc:
            if not other_ids:
                raise
            numbers = self._take(vm, [])
            companions = {}
            self.report(
                "warning", service_of(vm.spec), f"{own_name(vm.spec.name)} is saved without the other services: {exc.message}"
            )
        self._companions = companions
        return numbers[vm_id]

    def _name(self, vm_id: str, number: int, prefix: str) -> str:
        self._expire_old_points(vm_id, prefix)
        name = f"{prefix}{self.number}"
        self.session.submit(PointNamed(number=number, name=name), vm_id)
        return name

    def _take(self, vm: ObservedVm, other_ids: Sequence[str]) -> dict[str, int]:
        taken = take_points(self.session, [vm.record.vm_id, *other_ids], self._progress(vm.spec.name))
        for warning in taken["warnings"]:
            self.report("warning", service_of(vm.spec), warning)
        return taken["numbers"]

    def _progress(self, subject: str) -> OnProgress:
        started_s = time.monotonic()

        def tick(*_: object) -> None:
            self.beat()
            self.report("waiting", "", f"the backup of {own_name(subject)}", since_s=started_s)

        return tick

    def _has_companion_point(self, vm_id: str) -> bool:
        return self.number in self._named_points(vm_id, COMPANION_PREFIX)

    def _named_points(self, vm_id: str, prefix: str) -> dict[int, int]:
        """Return the numbers of the points that releases have taken, by release."""
        try:
            points = self.session.api.fetch(GET_BACKUPS, vm_id)["points"]
        except NotFoundError:
            return {}
        numbers = {}
        for point in points:
            if release := _release_of(point["name"], prefix):
                numbers[release] = point["number"]
        return numbers

    def _expire_old_points(self, vm_id: str, prefix: str) -> None:
        """Leave earlier points to the retention rule, because a VM has few named ones.

        Three stay: the last applied release's, the newest, and the first one after that release, from before any failure.
        """
        own = self._named_points(vm_id, prefix)
        app = get_app(self.session.api, self.session.owner, self.session.name)
        applied = max((each.number for each in app.releases if each.outcome is Outcome.APPLIED), default=0) if app else 0
        with suppress(NotFoundError):
            kept = {applied, min((number for number in own if number > applied), default=0), max(own, default=0)}
            for backups, point in Resolver(self.session.api, self.session.owner).catalog().of_vm(vm_id).points():
                release = _release_of(point["name"], prefix)
                if release and release not in kept:
                    self.session.submit(PointNamed(number=point["number"], name=""), backups["set_id"])


def _release_of(name: str, prefix: str) -> int:
    """Return the release after which a point is named, or 0."""
    found = re.fullmatch(f"{prefix}([0-9]+)", name)
    return int(found[1]) if found else 0
