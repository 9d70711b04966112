"""Brings a whole home back from its backups: all apps in a working order, and what their owner had set."""
