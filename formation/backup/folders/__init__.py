"""Backups of host folders, which restic stores at a target. See docs/reference/backups.md."""
