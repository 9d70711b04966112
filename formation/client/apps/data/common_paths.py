"""A released path of `formation.apps.deploy.data.common_paths`."""

from formation.apps.deploy.data.common_paths import PathUse

__all__ = ["PathUse"]
