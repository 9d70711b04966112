"""Decides which node reports which problem, and words the messages. Pure.

The owner's nodes share one *notice* for each problem, which records the destinations that know of it. A restart or a change of
the leader therefore neither repeats nor loses a message. The leader opens the notices of problems that all nodes see. The node
that opened a notice also delivers and ends it, because only that node knows whether the problem flaps; while it is unreachable,
the leader does.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from formation.node.owner.entries import ENTRY_COUNT_MAX
from formation.node.owner.problem import Problem

# Leaves space for the problems of nodes, however many VMs fail. Further problems wait for a free notice.
ACCOUNT_NOTICE_COUNT_MAX = 100
# The notice of a failover stays until the VM moves again, so events must leave space for other problems.
EVENT_NOTICE_COUNT_MAX = 64
# With these sizes, a notice has less than 1 KiB.
TEXT_SIZE_MAX_BYTES, HINT_SIZE_MAX_BYTES, KEY_SIZE_MAX_BYTES = 350, 220, 180
TITLE_SIZE_MAX_BYTES = 100
# ntfy and Telegram accept 4 KiB.
BODY_SIZE_MAX_BYTES = 3500


class Notice(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A problem that is being reported."""

    node_id: str
    text: str
    hint: str
    is_shared: bool
    is_event: bool
    has_ended: bool = False
    delivered: tuple[str, ...] = ()
    """The destinations that have had the latest message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reporter:
    """This node among the nodes of one owner."""

    node_id: str
    name: str
    nodes: Collection[str]
    reachable: Collection[str]
    briefly_away: Collection[str] = ()
    """Nodes that were reachable within a problem's quiet period. They may still see their problems, so no other ends those."""

    @property
    def is_leader(self) -> bool:
        """Whether this is the first of the reachable nodes. Each side of a partition has a leader."""
        return min(self.reachable) == self.node_id

    def handles(self, notice: Notice) -> bool:
        """Whether this node is to deliver a notice."""
        return notice.node_id == self.node_id or (self.is_leader and notice.node_id not in self.reachable)

    def key_of(self, problem: Problem) -> str:
        """Return the name of a problem's notice."""
        return _one_line(problem.key, KEY_SIZE_MAX_BYTES) + ("" if problem.is_shared else f"@{self.node_id}")

    def opened(self, notices: Mapping[str, Notice], problems: Iterable[Problem]) -> dict[str, Notice]:
        """Add notices for the problems that nobody has reported, and renew those that have made more apps unavailable."""
        result = dict(notices)
        for problem in problems:
            key, count_max = self.key_of(problem), ACCOUNT_NOTICE_COUNT_MAX if problem.account else ENTRY_COUNT_MAX
            count_max = EVENT_NOTICE_COUNT_MAX if problem.is_event else count_max
            is_new = result[key].has_ended if key in result else len(result) < count_max
            is_worse = key in result and self.handles(result[key]) and _lacks_names(result[key], problem)
            if is_worse or (is_new and (self.is_leader or not problem.is_shared)):
                result[key] = Notice(
                    node_id=self.node_id,
                    text=_one_line(problem.text if problem.is_shared else f"{self.name}: {problem.text}", TEXT_SIZE_MAX_BYTES),
                    hint=_one_line(problem.hint, HINT_SIZE_MAX_BYTES),
                    is_shared=problem.is_shared,
                    is_event=problem.is_event,
                )
        return result

    def closed(
        self, notices: Mapping[str, Notice], recent: Iterable[Problem], destinations: Collection[str]
    ) -> dict[str, Notice]:
        """End the notices whose problems are not `recent`, and drop those whose end every destination knows."""
        result, keys = dict(notices), set(map(self.key_of, recent))
        for key, notice in notices.items():
            if not self.handles(notice) or notice.node_id in self.briefly_away:
                continue
            can_judge = notice.is_shared or notice.node_id == self.node_id or notice.node_id not in self.nodes
            if notice.has_ended and set(destinations) <= set(notice.delivered):
                del result[key]
            elif not notice.has_ended and can_judge and key not in keys:
                result[key] = replace(notice, has_ended=True, delivered=notice.delivered if notice.is_event else ())
        return result


def _lacks_names(notice: Notice, problem: Problem) -> bool:
    """Only the clause about what is unavailable counts. It is the first, and the only one that is never cut off in full."""
    told, text = notice.text.partition(";")[0], _one_line(problem.text, TEXT_SIZE_MAX_BYTES)
    named = set(told.replace(",", " ").split()) if "unavailable" in told else set()
    return text != notice.text and not named.issuperset(problem.unavailable)


def compose(
    notices: Sequence[Notice], *, origin: str, news: Sequence[Notice] = (), links: Mapping[Notice, str] | None = None
) -> tuple[str, str, str]:
    """Return the title, body and level of one message about all these notices. `news` are those that are no problems."""

    def described(notice: Notice) -> str:
        lines = (notice.text, notice.hint and f"Hint: {notice.hint}", (links or {}).get(notice, ""))
        return "\n".join(filter(None, lines))

    begun = [notice for notice in notices if notice.is_event or not notice.has_ended]
    parts = [*(f"Problem: {described(notice)}" for notice in begun), *map(described, news)]
    parts += [f"Ended: {notice.text}" for notice in notices if notice not in begun]
    title = _one_line(parts[0].partition("\n")[0], TITLE_SIZE_MAX_BYTES) + (
        f" (and {len(parts) - 1} more)" if parts[1:] else ""
    )
    while len("\n\n".join(parts).encode()) > BODY_SIZE_MAX_BYTES:
        parts.pop()
    if omitted_count := len(notices) + len(news) - len(parts):
        parts.append(f"And {omitted_count} more; see formation status.")
    return title, "\n\n".join([*parts, origin]), "failure" if begun else "success"


def _one_line(text: str, size_max_bytes: int) -> str:
    """Shorten a text, and remove the control characters that a guest or a peer may have put there."""
    data = "".join(char if char.isprintable() else " " for char in text[: size_max_bytes + 1]).encode()
    return data[:size_max_bytes].decode(errors="ignore") + ("…" if len(data) > size_max_bytes else "")
