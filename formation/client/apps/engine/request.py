"""A released path of `formation.apps.engine.request`."""

from formation.apps.engine.request import ReleaseRequest

__all__ = ["ReleaseRequest"]
