"""A released path of `formation.apps.backups.catalog`."""

from formation.apps.backups.catalog import Found

__all__ = ["Found"]
