"""The `formation selftest` command."""
