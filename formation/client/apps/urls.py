"""A released path of `formation.apps.engine.urls`."""

from formation.apps.engine.urls import Endpoint

__all__ = ["Endpoint"]
