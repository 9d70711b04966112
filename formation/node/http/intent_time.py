"""Tells clients the time of the latest intent. See "Consistency" in docs/reference/api.md.

Of two writes to one field, the one whose client has dated it later wins. A client whose clock is behind another's, or has just
been set back, would therefore lose its write without an error.
"""

from __future__ import annotations

from formation.core.intent import FUTURE_MS_MAX

HEADER = "formation-latest-intent"


class LatestIntent:
    """Remembers the latest creation time among the intents that this node has accepted."""

    def __init__(self) -> None:
        self.created_ms = 0

    def note(self, created_ms: int, *, now_ms: int) -> None:
        """Record an intent. All accounts share the result, so a client whose clock is fast must not move it ahead."""
        if self.created_ms > now_ms + FUTURE_MS_MAX:
            # This node's clock was far ahead, and has been corrected.
            self.created_ms = 0
        limit_ms = max(now_ms, self.created_ms + 1)
        self.created_ms = max(self.created_ms, min(created_ms, limit_ms))
