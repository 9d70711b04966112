"""A released path of `formation.apps.updates.status`."""

from formation.apps.updates.status import UpdateStatus, WatchedService

__all__ = ["UpdateStatus", "WatchedService"]
