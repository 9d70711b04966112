"""A released path of `formation.apps.deploy.sources`."""

from formation.apps.deploy.sources import LocalImage, Source, Sources, WhilePulling

__all__ = ["LocalImage", "Source", "Sources", "WhilePulling"]
