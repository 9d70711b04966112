"""A released path of `formation.apps.backups.folders`."""

from formation.apps.backups.folders import FolderRestorePlan, Placing

__all__ = ["FolderRestorePlan", "Placing"]
