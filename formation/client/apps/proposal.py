"""A released path of `formation.apps.deploy.proposal`."""

from formation.apps.deploy.proposal import AppPlan

__all__ = ["AppPlan"]
