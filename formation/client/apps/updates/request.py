"""A released path of `formation.apps.updates.request`."""

from formation.apps.updates.request import UpdateRequest

__all__ = ["UpdateRequest"]
