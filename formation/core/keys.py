"""A released path of `formation.core.crypto.keys`."""

from formation.core.crypto.keys import KeyPair

__all__ = ["KeyPair"]
