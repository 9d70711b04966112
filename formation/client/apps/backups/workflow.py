"""A released path of `formation.apps.backups.workflow`."""

from formation.apps.backups.workflow import RestoreRequest

__all__ = ["RestoreRequest"]
