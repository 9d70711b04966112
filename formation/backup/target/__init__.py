"""Backups of apps outside the cluster. docs/reference/backup-targets.md specifies the format. All functions block."""
