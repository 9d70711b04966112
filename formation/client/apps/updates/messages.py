"""A released path of `formation.apps.updates.messages`."""

from formation.apps.updates.messages import Message

__all__ = ["Message"]
