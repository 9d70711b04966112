"""A released path of `formation.apps.planning.release`."""

from formation.apps.planning.release import Resolved

__all__ = ["Resolved"]
