"""The backups of a container are the points of its app VM in which it appears. Pure.

Scripts and older clients expect each service to have a set with its own id and name, so the id of a present or deleted
container stands for these points. A name that a point gets through that id is stored as `SERVICE/NAME`, which lets every
service use the same names.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from formation.core.model.copies import BackupSet, SavedContainer


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceBackups:
    """A container, and the set of its app VM."""

    vm_id: str
    name: str
    backups: BackupSet

    def in_point(self, number: int) -> SavedContainer | None:
        """Return the service as a point has it. Since then, its record may have been replaced or renamed."""
        saved = (each for each in reversed(self.backups.containers or ()) if each.is_in(number))
        return next((each for each in saved if each.vm_id == self.vm_id or each.name == self.name), None)

    def stored_name(self, name: str) -> str:
        """Return a point's name as the set stores it."""
        return name and f"{self.name}/{name}"

    def shown_name(self, stored: str) -> str:
        """Return a point's name as this service knows it."""
        return stored.removeprefix(f"{self.name}/")


def naming_service(stored: str) -> str:
    """Return the service through which a point got its name; empty: the VM itself."""
    return stored.rpartition("/")[0]


def find_saved_service(sets: Iterable[BackupSet], vm_id: str) -> ServiceBackups | None:
    """Return the backups of the container with this id, if any point has it."""
    for backups in sets:
        for saved in reversed(backups.containers or ()):
            if saved.vm_id == vm_id:
                return ServiceBackups(vm_id=vm_id, name=saved.name, backups=backups)
    return None
