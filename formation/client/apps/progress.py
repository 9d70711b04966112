"""A released path of `formation.apps.engine.progress`."""

from formation.apps.engine.progress import AppProgress, Reporter

__all__ = ["AppProgress", "Reporter"]
