"""Reads the owner's messages and the monitor's heartbeats, as the owner would. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from tests.e2e.homelab.year.history import End, Happening, Heartbeat, Message, Record, only

SILENCE = "silence"
"""The topic of the monitor's alert."""
# A period of one minute, and a grace time of one.
MONITOR_S = 120
# The first that matches applies. The group tells the notices of a topic apart.
_TOPICS = {
    "updated": r"^(\S+) was updated",
    "update": r"(?:^the update of (\S+) (?:failed|was)|^(\S+) was not updated)",
    "upgrade": r"the switch of \S+ to Formation (.+?) (?:was interrupted|has failed its check)",
    "inconclusive": r"the restore drill of (\S+) from usb was inconclusive",
    "late drill": r"the restore drill of (\S+) from usb has not run",
    "backup": r"(?:the backup of (\S+) to usb (?:failed|is late)|the target (usb) cannot be used)",
    "backup warning": r"the last backup of (\S+) to usb has a warning",
    "disk": r"the disk is (full|filling)",
    "machine": r"^the machine (\S+) is offline",
    "service": r"^(.+?) is (?:down|failing|unreachable|still)",
    "folder": r"the host folder (\S+ of \S+)",
    "copy": r"^(.+?) (?:has no current copy|gets no new backups)",
    "quorum": r"(no quorum)",
}
EVENTS = ("updated", "update", "upgrade", "inconclusive")
"""These topics have no end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """One problem or piece of news."""

    topic: str
    """Empty if it is none of the known ones."""
    subject: str
    text: str
    at_s: float
    ended_s: float = math.inf
    """When the owner heard of its end."""
    lapsed_s: float = math.inf
    """When the cluster that would have sent the end was lost."""

    def is_open(self, at_s: float) -> bool:
        return self.topic not in EVENTS and self.at_s <= at_s < min(self.ended_s, self.lapsed_s)


def read_notices(history: Sequence[Record]) -> list[Notice]:
    """Return the notices of all messages. An end without a beginning has no topic."""
    losses_s = [each.at_s for each in only(Happening, history) if each.kind == "lost_machine"]
    notices: list[Notice] = []
    for at_s, line in _lines(history):
        text = line.removeprefix("Ended: ").removeprefix("Problem: ")
        topic, subject = _topic_of(text)
        if not line.startswith("Ended: "):
            lapsed_s = min((each for each in losses_s if each > at_s), default=math.inf)
            notices.append(Notice(topic=topic, subject=subject, text=text, at_s=at_s, lapsed_s=lapsed_s))
        elif ended := [each for each in notices if (each.topic, each.subject) == (topic, subject) and each.is_open(at_s)]:
            notices = [replace(each, ended_s=at_s) if each in ended else each for each in notices]
        else:
            notices.append(Notice(topic="", subject=line, text=line, at_s=at_s, ended_s=at_s))
    return notices


def read_alerts(history: Sequence[Record]) -> list[Notice]:
    """Return the monitor's alerts."""
    times_s = [each.at_s for each in only(Heartbeat, history)] + [
        min((each.at_s for each in only(End, history)), default=math.inf)
    ]
    return [
        Notice(topic=SILENCE, subject="", text="the heartbeats have stopped", at_s=last_s + MONITOR_S, ended_s=next_s)
        for last_s, next_s in pairwise(times_s)
        if next_s - last_s > MONITOR_S
    ]


def topics_at(at_s: float, history: Sequence[Record]) -> set[str]:
    """Return what the owner believes to be wrong."""
    return {each.topic for each in (*read_notices(history), *read_alerts(history)) if each.is_open(at_s)}


def _lines(history: Sequence[Record]) -> Iterator[tuple[float, str]]:
    """A message has a paragraph for each notice, whose further lines are hints, and one that names the sender."""
    for message in only(Message, history):
        for paragraph in message.body.replace("\r\n", "\n").split("\n\n")[:-1]:
            yield message.at_s, paragraph.partition("\n")[0]


def _topic_of(text: str) -> tuple[str, str]:
    for topic, pattern in _TOPICS.items():
        if found := re.search(pattern, text):
            return topic, found[found.lastindex]
    return "", text
