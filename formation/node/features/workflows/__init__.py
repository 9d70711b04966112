"""Runs the workflows of apps. See docs/internals/workflows.md."""
