"""A released path of `formation.apps.backups.plan`."""

from formation.apps.backups.plan import RestorePlan

__all__ = ["RestorePlan"]
