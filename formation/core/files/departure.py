"""The files from which `formation cluster leave` learns what to undo."""

from __future__ import annotations

DEPARTURE_FILE_NAME = "leaving.json"
"""This file is in the data directory. While it exists, the node does not run, and an interrupted command resumes from it."""
INVITERS_FILE_NAME = "inviters"
"""In the data directory: the accounts that `formation join --trust-inviter` made admins, one per line.

The cluster cannot be asked for them: it forgets the invitation at a dismissal or a recovery, and it may be gone.
"""
