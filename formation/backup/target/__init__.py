"""Backups of apps outside the cluster. docs/internals/storage.md specifies the format. All functions block."""
