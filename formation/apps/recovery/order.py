"""Orders the apps of a recovery. Pure.

No file says that one app needs another. But an app that does names it: a service or a hostname of the other one is among its
variables, or in its configuration. The home's DNS comes first, because any app may need it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from formation.apps.project.contents import KeptProject
from formation.core.app import ServiceRelease, is_auxiliary
from formation.core.errors import ConflictError, FormationError

_DNS_PORT = 53
_WORD = re.compile(rb"[a-z0-9_][a-z0-9_.-]*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Outline:
    """What decides an app's place."""

    names: frozenset[str]
    """Those by which another app may reach it."""
    words: frozenset[str]
    """Those that its settings contain, other than its own names."""
    serves_dns: bool = False


def outline_of(services: Sequence[ServiceRelease], secrets: Iterable[bytes], project: KeptProject | None) -> Outline:
    """Describe an app."""
    texts = [*secrets, *(each.content for each in (project.files if project else ()))]
    own = [each for each in services if not is_auxiliary(each.spec)]
    names = {each.name for each in own} | {route.key for each in own for route in each.routes if not route.key.isdigit()}
    for service in own:
        names.update(*service.aliases.values())
    words = {word.decode() for text in texts for word in _WORD.findall(text.lower())}
    serves_dns = any(port.host_port == _DNS_PORT for each in services for port in each.spec.publish)
    return Outline(names=frozenset(names), words=frozenset(words - names), serves_dns=serves_dns)


def in_working_order(apps: Mapping[str, Outline]) -> list[str]:
    """Put each app after those that it names. Of apps that name each other, the one that most others name comes first."""
    needs = {name: {other for other in apps if app.words & apps[other].names} for name, app in apps.items()}
    user_counts = {name: sum(name in needed for needed in needs.values()) for name in apps}
    ordered: list[str] = []
    while rest := apps.keys() - ordered:
        ranks = {name: (not apps[name].serves_dns, bool(needs[name] & rest), -user_counts[name], name) for name in rest}
        ordered.append(min(ranks, key=ranks.__getitem__))
    return ordered


def attempt_each(
    apps: Iterable[str], attempt: Callable[[str], None], *, may_need_others: Callable[[str, FormationError], bool]
) -> dict[str, FormationError]:
    """Return the errors of the apps that are not back. The order is a guess, so one may get another attempt after a success."""
    errors: dict[str, FormationError] = {}
    waiting = list(apps)
    while waiting:
        failed: list[str] = []
        may_recover = False
        for name in waiting:
            try:
                attempt(name)
                errors.pop(name, None)
                may_recover = bool(failed)
            except FormationError as exc:
                errors[name] = exc
                if may_need_others(name, exc):
                    failed.append(name)
        waiting = failed if may_recover else []
    return errors


def check_confirmed(questions: Iterable[str], confirmed: Collection[str]) -> None:
    """Raise if the plan of an attempt has a question that the owner has not seen."""
    if unasked := [each for each in questions if each not in confirmed]:
        raise ConflictError(f"it needs another confirmation: {'; '.join(unasked)}", hint="run formation recover again")
