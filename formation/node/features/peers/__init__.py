"""The connections to other nodes."""
