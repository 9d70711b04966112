"""A released path of `formation.apps.deploy.removal`."""

from formation.apps.deploy.removal import Removal

__all__ = ["Removal"]
