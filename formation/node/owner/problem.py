"""The list of problems that `status` shows, the node logs and notifications report. Pure.

A source returns what is wrong now. The list turns those samples into episodes: a problem *begins* once it has been present for
its delay, even with short gaps, and *ends* after a quiet period. That period grows each time that the problem returns, so a
flapping problem becomes one long episode. Times are from a steady clock.

A machine or a backup target that is away causes many problems, but its owner needs one. Each of the others names the *causes*
that would explain it, and `explained` makes it a part of such a cause. Scripts and the log still get every kind.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from formation.node.owner.effects import Consequence, describe_effects, unavailable_names

# Longer than the restart of a node or of a service.
DELAY_S = 60.0
QUIET_S_MIN, QUIET_S_MAX = 60.0, 3600.0
QUIET_FACTOR = 4
# A problem that returns later than this is not flapping.
MEMORY_S = 6 * 3600.0
NEWS = "news"
"""The kind of an event that is nothing wrong, such as a successful update. It is sent, but `status` does not show it."""
MACHINE = "node"
"""The kind of the problem that a machine is away. Its subject is the node's id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """Something that needs the owner's attention. It must contain no secret."""

    kind: str
    subject: str = ""
    """The subject and `kind` together identify the problem while its text changes."""
    text: str
    hint: str
    account: str = ""
    """Only this account can fix it, and is told of it. If it is empty, the problem is the node's or the cluster's."""
    app: str = ""
    """The account's app that it concerns, whose page in the dashboard has the fix."""
    delay_s: float = DELAY_S
    is_shared: bool = False
    """Other nodes see it too, so only one of the owner's nodes reports it."""
    is_expected: bool = False
    """It is normal for up to `delay_s`, as a boot is, and is not shown before that."""
    is_event: bool = False
    """It has happened once, so its end is not reported."""
    is_past: bool = False
    """It is no longer shown or reported, but is remembered so that it cannot be reported again."""
    is_cause: bool = False
    """Consequences name it by its subject."""
    consequence: Consequence | None = None
    part_of: str = ""
    """The subject of the cause that covers this problem. `explained` sets it."""
    unavailable: tuple[str, ...] = ()
    """The apps and VMs that the text names as unavailable. The owner is told again if there is a new one."""

    @property
    def key(self) -> str:
        """The problem's identity on this node."""
        return f"{self.kind}/{self.subject}"


Source = Callable[[], Iterable[Problem]]
"""Returns the present problems of some kinds, without blocking."""


def explained(problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems in their order, with each cause's consequences marked, and summed up in its text."""
    consequences: dict[str, list[Consequence]] = {one.subject: [] for one in problems if one.is_cause}
    marked = []
    for problem in problems:
        consequence = problem.consequence
        causes = sorted(consequence.cause_ids & consequences.keys()) if consequence else []
        for cause_id in causes:
            assert consequence is not None
            consequences[cause_id].append(consequence)
        marked.append(replace(problem, part_of=causes[0]) if causes else problem)
    return [_summed_up(one, consequences[one.subject]) if one.is_cause else one for one in marked]


def _summed_up(cause: Problem, consequences: Sequence[Consequence]) -> Problem:
    if not consequences:
        return cause
    text = f"{cause.text}, so {'; '.join(describe_effects(consequences))}"
    return replace(cause, text=text, unavailable=unavailable_names(consequences))


@dataclass(slots=True)
class _Episode:
    problem: Problem
    seen_s: float
    progress: float = 0.0
    """The share of the delay that has passed. The delay can change, as when a boot turns into a failure."""
    has_begun: bool = False
    quiet_s: float = QUIET_S_MIN
    explained_s: float = -math.inf
    """When it was last a part of a cause."""

    @property
    def needs_own_message(self) -> bool:
        """What an absence has caused gets its delay again after the return. An event is always news."""
        return self.problem.is_event or self.seen_s - self.explained_s > max(self.problem.delay_s, DELAY_S)


class Problems:
    """Collects problems from their sources, and tracks their episodes."""

    def __init__(self) -> None:
        self._sources: list[Source] = []
        self._episodes: dict[str, _Episode] = {}
        self._sampled_s: float | None = None

    def add_source(self, source: Source) -> None:
        """Register a source. Problems are listed in the order of their sources."""
        self._sources.append(source)

    def shown(self) -> list[Problem]:
        """Return what is wrong at this moment."""
        begun = {key for key, episode in self._episodes.items() if episode.has_begun}
        wrong = (one for one in self._present() if not one.is_past and one.kind != NEWS)
        return [one for one in wrong if not one.is_expected or one.key in begun]

    def ongoing(self, account: str = "") -> list[Problem]:
        """Return what an account, or else anyone, is to be told: what has begun, and was present in the latest sample."""
        present = (one for one in self._episodes.values() if one.seen_s == self._sampled_s and not one.problem.is_past)
        shown = (one for one in present if one.has_begun or not one.problem.is_expected)
        own = [one for one in shown if not account or one.problem.account in ("", account)]
        problems = explained([one.problem for one in own])
        return [problem for one, problem in zip(own, problems, strict=True) if one.has_begun and one.needs_own_message]

    def recent(self) -> list[Problem]:
        """Return the problems that have not ended, including those that have yet to begin."""
        return [episode.problem for episode in self._episodes.values() if episode.progress]

    def sample(self, now_s: float) -> tuple[list[Problem], list[Problem]]:
        """Query the sources. Return the problems that begin now, and those that end."""
        elapsed_s = 0.0 if self._sampled_s is None else now_s - self._sampled_s
        self._sampled_s = now_s
        beginning, ending = [], []
        present = list({problem.key: problem for problem in self._present()}.values())
        for problem, marked in zip(present, explained(present), strict=True):
            episode = self._episodes.setdefault(problem.key, _Episode(problem, now_s))
            episode.problem, episode.seen_s = problem, now_s
            if marked.part_of:
                episode.explained_s = now_s
            episode.progress += elapsed_s / problem.delay_s if problem.delay_s else 1.0
            if episode.progress >= 1.0 and not episode.has_begun and not problem.is_past:
                episode.has_begun = True
                beginning.append(problem)
        for key, episode in list(self._episodes.items()):
            absent_s = now_s - episode.seen_s
            if episode.has_begun and absent_s >= episode.quiet_s:
                episode.has_begun, episode.quiet_s = False, min(episode.quiet_s * QUIET_FACTOR, QUIET_S_MAX)
                ending.append(episode.problem)
            if not episode.has_begun and absent_s >= QUIET_S_MIN:
                episode.progress = 0.0
                if episode.quiet_s == QUIET_S_MIN or absent_s >= MEMORY_S:
                    del self._episodes[key]
        return beginning, ending

    def _present(self) -> list[Problem]:
        return [problem for source in self._sources for problem in source()]
