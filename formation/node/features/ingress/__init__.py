"""Published hostnames and ports, and their domains."""
