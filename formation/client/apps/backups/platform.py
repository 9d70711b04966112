"""A released path of `formation.apps.backups.platform`."""

from formation.apps.backups.platform import Conversion

__all__ = ["Conversion"]
