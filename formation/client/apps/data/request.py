"""A released path of `formation.apps.deploy.data.request`."""

from formation.apps.deploy.data.request import Request

__all__ = ["Request"]
