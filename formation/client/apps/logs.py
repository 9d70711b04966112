"""A released path of `formation.apps.status.logs`."""

from formation.apps.status.logs import LogLine

__all__ = ["LogLine"]
