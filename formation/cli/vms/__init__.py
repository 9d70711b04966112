"""The `formation vm` and `formation disk` commands."""
