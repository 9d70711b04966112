"""Restores that let a guest start before its data has arrived; see docs/internals/storage.md."""
