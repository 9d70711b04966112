"""Messages and heartbeats to the node's owners."""
