"""A released path of `formation.apps.backups.replacement`."""

from formation.apps.backups.replacement import ReplacementRequest

__all__ = ["ReplacementRequest"]
