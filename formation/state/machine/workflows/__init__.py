"""Workflows in the final state, and the authority of their runners."""
