"""A guest's memory as a shared, read-only `base` and a migration `stream` with the differences from it."""
