"""A released path of `formation.apps.backups.choice`."""

from formation.apps.backups.choice import Attempt, Found, ListedBackup, Replaced

__all__ = ["Attempt", "Found", "ListedBackup", "Replaced"]
