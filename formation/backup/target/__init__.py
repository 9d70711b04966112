"""Backups of apps outside the cluster. docs/backup-targets.md specifies the format. All functions block."""
