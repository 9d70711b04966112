"""Builds the copies of Formation that an installed node runs from, each with its pinned packages."""
