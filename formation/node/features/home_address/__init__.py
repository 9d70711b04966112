"""The home address: its setting, the reports between an owner's nodes, and its API."""
