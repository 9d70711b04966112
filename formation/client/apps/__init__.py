"""Apps: groups of services that are deployed together from a Compose file. See docs/reference/apps.md."""
