"""Backs up and restores whole apps."""
