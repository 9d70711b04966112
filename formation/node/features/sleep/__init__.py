"""Requests to put a VM to sleep or to wake it."""
