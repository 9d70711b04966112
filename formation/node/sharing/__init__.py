"""Sharing machines between accounts."""
