"""The description of a directory tree, and the messages about it that clients and nodes exchange with a guest."""
