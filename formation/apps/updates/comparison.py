"""Tries a new version on a sealed clone, and after a failure the present one, for an update and for `up --rehearse`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

from formation.apps.clones.verdict import Verdict
from formation.apps.engine.session import AppSession
from formation.apps.planning.steps import Target
from formation.apps.updates.checks import Checks
from formation.apps.updates.machine import CRASH, Finding, weigh


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """`start` replaces the clone by one with a target, and judges its start."""

    clone: AppSession
    checks: Checks
    start: Callable[[Target], Verdict]

    def of_new(self, target: Target, *, excused: Collection[str]) -> Finding:
        """Try the new version."""
        checks = replace(self.checks, changed=frozenset()) if CRASH in excused else self.checks
        return checks.of_clone(self.clone, self.start(replace(target, watched=checks.changed)))

    def describe(self, target: Target, *, excused: Collection[str]) -> str:
        """Say what a new version has passed."""
        mounts = (f"{service}:{mount}" for service, mount in self.checks.witnesses)
        before = {port: status for port, status in self.checks.before.items() if port not in excused}
        return replace(self.checks, before=before).describe(
            target.services, mounts=[each for each in mounts if each not in excused], stopped=target.stopped
        )

    def of_present(self, target: Target, *, shortfalls: Mapping[str, str], is_early: bool) -> Finding:
        """Try the present version as far as the new one has come, and return what `weigh` makes of that."""
        checks = self.checks if CRASH in shortfalls else replace(self.checks, changed=frozenset())
        verdict = self.start(replace(target, watched=checks.changed))
        return weigh(shortfalls, checks.of_start(self.clone, verdict) if is_early else checks.of_clone(self.clone, verdict))
