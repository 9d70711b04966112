"""Keeps the stored backups usable: verification, repair and pruning."""
