"""Volumes, and the disks that no VM uses."""
