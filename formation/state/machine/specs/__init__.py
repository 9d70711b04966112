"""How the spec of a VM changes, and what a container inherits from its app VM."""
