"""The API of the points that the cluster holds: listing them, taking them on request, and exporting and importing files."""
