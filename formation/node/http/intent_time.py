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
        """Record an intent. An earlier one from the far future shows that the clock was corrected, and no longer counts."""
        is_corrected = self.created_ms > now_ms + FUTURE_MS_MAX
        self.created_ms = created_ms if is_corrected else max(self.created_ms, created_ms)
