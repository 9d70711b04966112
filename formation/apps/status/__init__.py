"""Describes an app for its owner: its state, its history, its logs and how its data is protected."""
