"""A released path of `formation.core.trees.entries`."""

from formation.core.trees.entries import Entry

__all__ = ["Entry"]
