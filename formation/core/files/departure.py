"""The file by which `formation cluster leave` tells the node to stop, and from which it resumes after an interruption."""

from __future__ import annotations

DEPARTURE_FILE_NAME = "leaving.json"
"""In the data directory. While it exists, the node does not run."""
