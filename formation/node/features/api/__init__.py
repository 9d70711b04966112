"""The HTTP API, which serves the routes of all other features."""
