"""A released path of `formation.apps.backups.listing`."""

from formation.apps.backups.listing import ListedBackup

__all__ = ["ListedBackup"]
