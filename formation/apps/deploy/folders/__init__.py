"""Plans an app's host folders: their offers, their kinds and their backups."""
