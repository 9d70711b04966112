"""The format of disk copies and backups, and their storage in files. Nothing here uses the network or the replicated state."""
