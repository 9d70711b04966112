"""A released path of `formation.apps.backups.choice`."""

from formation.apps.backups.catalog import Found
from formation.apps.backups.choice import Attempt, Replaced
from formation.apps.backups.listing import ListedBackup

__all__ = ["Attempt", "Found", "ListedBackup", "Replaced"]
