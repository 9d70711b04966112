"""What workflows keep in the replicated state. Their runners write it, and other parts of a node read it."""
