"""Constructs a node: its adapters, the services that features share, and the features themselves."""
