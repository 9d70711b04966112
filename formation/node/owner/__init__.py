"""What a node does for its owner: it keeps their secret settings, and notifies them of problems."""
