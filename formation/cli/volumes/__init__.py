"""The `volume` commands."""
