"""Tells clients the time of the latest intent. See "Consistency" in docs/reference/api.md.

Of two writes to one field, the one whose client has dated it later wins. A client whose clock is behind another's, or has just
been set back, would therefore lose its write without an error.
"""

from __future__ import annotations

from formation.core.intent import FUTURE_MS_MAX

HEADER = "formation-latest-intent"
ACCOUNT_COUNT_MAX = 16


class LatestIntent:
    """Remembers the latest creation time among each account's intents, so that no account's clock affects another.

    The header lists all recent accounts, because a read on the unix socket does not tell which one will sign.
    """

    def __init__(self) -> None:
        self.header = ""
        self._created_ms: dict[str, int] = {}

    def note(self, account: str, created_ms: int, *, now_ms: int) -> None:
        """Record an intent, and forget the times that are long past, or far ahead of a clock that has been corrected."""
        recent = {each: at_ms for each, at_ms in self._created_ms.items() if abs(at_ms - now_ms) <= FUTURE_MS_MAX}
        # Removing the account first moves it to the end.
        recent[account] = max(recent.pop(account, 0), created_ms)
        self._created_ms = dict(list(recent.items())[-ACCOUNT_COUNT_MAX:])
        self.header = ", ".join(f"{each}={at_ms}" for each, at_ms in self._created_ms.items())
