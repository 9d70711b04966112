"""The `formation image` commands."""
