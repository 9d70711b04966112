"""Clones: copies of an app that run beside it. See docs/reference/updates.md."""
