"""Decides which services run in the app VM, and maps that VM and its containers."""
