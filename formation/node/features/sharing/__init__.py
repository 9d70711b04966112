"""Sharing this machine between accounts."""
