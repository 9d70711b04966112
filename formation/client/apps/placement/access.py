"""A released path of `formation.apps.access.plan`."""

from formation.apps.access.plan import AccessPlan, Need

__all__ = ["AccessPlan", "Need"]
