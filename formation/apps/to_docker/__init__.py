"""Moves an app to Docker, with its images and its current data."""
