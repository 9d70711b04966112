"""Moves a Compose project from Docker. `plan` only reads, and `move` has the rules for failures."""
