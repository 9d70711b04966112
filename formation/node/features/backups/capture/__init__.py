"""Captures the volumes of an app at one moment, on whichever nodes they are. docs/internals/storage.md has the steps."""
