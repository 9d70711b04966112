"""A released path of `formation.apps.deploy.copied`."""

from formation.apps.deploy.copied import PreparedCopies

__all__ = ["PreparedCopies"]
