"""Unattended updates, and their rehearsals."""
