"""The API of the replicated state."""
