"""A released path of `formation.apps.updates.control`."""

from formation.apps.updates.control import PolicyPlan

__all__ = ["PolicyPlan"]
