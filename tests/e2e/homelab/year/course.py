"""How an event is played.

An event's function does what happens to the home, perhaps beside another one. It returns its *review*, which runs alone once
the home works again, compares what was reported with what is so, and returns the outcome.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.e2e.homelab.year.history import Claim
from tests.e2e.homelab.year.household import Household
from tests.e2e.homelab.year.plan import Event

Review = Callable[[], str]


@dataclass(kw_only=True)
class Course:
    """An event under way."""

    home: Household
    event: Event
    at_s: float = field(default_factory=time.time)
    """An event that needs preparations moves this to their end."""
    until_s: float = 0.0

    def claim(self, subject: str, *, said: object, found: object) -> None:
        self.home.recorder.add(Claim(at_s=time.time(), subject=subject, said=str(said), found=str(found)))


def nothing_to_review() -> str:
    return "ok"
