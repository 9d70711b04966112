"""What an app may use of its nodes and their LANs."""
