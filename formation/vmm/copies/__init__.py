"""Copies of disks on other nodes: taking, holding, repairing and restoring points."""
