"""Backs up apps to targets outside the cluster, and fetches them from there."""
