"""A released path of `formation.apps.clones.record`."""

from formation.apps.clones.record import CloneStatus

__all__ = ["CloneStatus"]
