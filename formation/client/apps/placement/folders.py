"""A released path of `formation.apps.deploy.folders.plan`."""

from formation.apps.deploy.folders.plan import FolderPlan

__all__ = ["FolderPlan"]
