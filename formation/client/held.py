"""A released path of `formation.client.connections`."""

from formation.client.connections import ConnectionTracker as Held
from formation.client.connections import Shuttable

__all__ = ["Held", "Shuttable"]
