"""Access to guests on any node: logs, consoles, commands and secrets."""
