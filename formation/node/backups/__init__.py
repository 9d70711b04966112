"""The API for backups: listing them, taking points on request, and exporting and importing files."""
