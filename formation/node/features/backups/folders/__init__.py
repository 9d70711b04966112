"""Backs up and restores host folders. The node of a folder runs restic, and the node of a target serves its files."""
