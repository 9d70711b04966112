"""What a node checks before it writes an intent, so that the client gets the error at once."""
