"""A released path of `formation.apps.updates.outdated`."""

from formation.apps.updates.outdated import TagStatus

__all__ = ["TagStatus"]
