"""Backups and restores: points in the cluster, targets outside it, host folders and drills."""
