"""Decides what a node can make of a damaged store."""
