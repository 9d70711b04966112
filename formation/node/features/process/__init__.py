"""The node's own status, diagnostics and log."""
