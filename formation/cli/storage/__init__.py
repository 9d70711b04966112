"""Commands for backups and volumes."""
