"""The trial period after an upgrade, in which a node holds the feature level so that it can go back. Pure.

A node in its trial period advertises its previous release, as in `0.4.0+trial.0.5.0.20270116`. Every release reads that as
0.4.0, so no voter can raise the level, and no node or client uses a newer feature. That needs no replicated rule. The rest of
the text is for people: the release that really runs, and the day on which the period is expected to end. The API
shows the two apart.

Rules: (1) the node's own advertisement shows that it was upgraded, however that was done, and also after an undo; (2) the
period counts the time for which the node has run, because a clock can be wrong; (3) its end is stored before it is advertised.
There is no way back to a release without `Capability.OPTIONAL_RECORD_FIELDS`, and so no period either.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import date
from typing import TYPE_CHECKING, NamedTuple

from formation.core.errors import ConflictError
from formation.releases import Capability, release_of

if TYPE_CHECKING:
    from formation.api.node import ShownNode, ShownTrialPeriod

FILE_NAME = "trial-period.json"
FINISH_COMMAND = "formation upgrade --finish"
_RELEASE = r"[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}"
_ADVERTISED = re.compile(rf"({_RELEASE})\+trial\.({_RELEASE})\.([0-9]{{4}})([0-9]{{2}})([0-9]{{2}})")


class TrialPeriod(NamedTuple):
    """What a node advertises about its trial period."""

    previous: str
    version: str
    ends_on: str
    """A day in UTC, as YYYY-MM-DD."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialRecord:
    """The content of `FILE_NAME` in the data directory. It is no Struct, because commands must start without msgspec."""

    network_id: str
    version: str
    """The release that wrote the record."""
    oldest: str
    """The oldest release that can open the node's data."""
    served_s: int | None = None
    """How long the node has run in its trial period; None if it has none, or that has ended."""


def trial_period_of(advertised: str) -> TrialPeriod | None:
    """Return the trial period that a node's advertised version shows, if any."""
    found = _ADVERTISED.fullmatch(advertised)
    return TrialPeriod(found[1], found[2], "-".join(found.groups()[2:])) if found else None


def running_version(advertised: str) -> str:
    """Return the version that a node really runs."""
    period = trial_period_of(advertised)
    return period.version if period else advertised


def advertised_version(record: TrialRecord, ends_on: date) -> str:
    """Return what a node in its trial period advertises."""
    return f"{record.oldest}+trial.{record.version}.{ends_on:%Y%m%d}"


def show_period(name: str, advertised: str) -> ShownTrialPeriod | None:
    """Return the API's form of the trial period that a node advertises, if any."""
    if (period := trial_period_of(advertised)) is None:
        return None
    return {"node": name, "version": period.version, "previous": period.previous, "ends_on": period.ends_on}


def with_period_apart(node: ShownNode) -> ShownNode:
    """Return a node with the version that it really runs. Older releases list it with the advertised one."""
    period = show_period(node["name"], node["version"])
    return {**node, "version": period["version"], "trial_period": period} if period else node


def advertised_by(node: ShownNode) -> str:
    """Return the version of a listed node that counts for the feature level."""
    if (period := node.get("trial_period")) is None:
        return node["version"]
    return f"{period['previous']}+trial.{period['version']}.{period['ends_on'].replace('-', '')}"


def record_at_start(without_trial: TrialRecord, *, stored: TrialRecord | None, advertised: str | None) -> TrialRecord:
    """Decide whether a node that starts begins a trial period, continues one, or has none.

    Args:
      without_trial: the node's record if it has none.
      advertised: its version in the replicated state; None if it is new, or has lost its store.
    """
    is_current = stored is not None and (stored.network_id, stored.version) == (without_trial.network_id, without_trial.version)
    period = trial_period_of(advertised or "")
    if stored is not None and is_current and (advertised is None or (period and period.version == stored.version)):
        return stored
    previous = release_text(advertised or "")
    if not Capability.OPTIONAL_RECORD_FIELDS.is_in(previous) or release_of(previous) >= release_of(without_trial.oldest):
        return without_trial
    return replace(without_trial, oldest=previous, served_s=0)


def release_text(version: str) -> str:
    """Return `1.2.3` for `1.2.3+local`."""
    return ".".join(map(str, release_of(version)))


def awaited_period(level: str, versions: Iterable[str]) -> TrialPeriod | None:
    """Return the last trial period to end, if only such periods keep members of these versions below a feature level."""
    older = [version for version in versions if release_of(version) < release_of(level)]
    periods = [each for each in map(trial_period_of, older) if each and release_of(each.version) >= release_of(level)]
    return max(periods, key=lambda each: each.ends_on) if periods and len(periods) == len(older) else None


def describe_period(period: TrialPeriod) -> str:
    """Name a trial period and its end, for a message."""
    return f"the trial period of version {period.version}, which ends on {period.ends_on}"


def describe_older(name: str, advertised: str) -> str:
    """Name a node that lacks a feature, with its trial period if it has one."""
    period = trial_period_of(advertised)
    return f"{name} (in its trial period until {period.ends_on}; {FINISH_COMMAND} ends it)" if period else name


def check_no_period_awaited(what: str, level: str, versions: Iterable[str]) -> None:
    """Raise `ConflictError` if `what` lacks its feature level only because of trial periods."""
    if period := awaited_period(level, versions):
        raise period_error(what, period)


def period_error(what: str, period: TrialPeriod) -> ConflictError:
    """Say that `what` waits for a trial period."""
    return ConflictError(
        f"{what} must wait for {describe_period(period)}",
        hint=f"{FINISH_COMMAND} ends it now; after that, the upgrade cannot be undone",
    )
