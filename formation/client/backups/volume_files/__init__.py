"""Imports files into a volume and exports them, whatever VM has it."""
