"""Pure planning: from a definition to a release, and from a release and what exists to steps."""
