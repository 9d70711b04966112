"""How many faults the committee tolerates, and what would improve that. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from formation.api.node import Tolerance
from formation.core.manifest import VOTER_COUNT_MAX
from formation.core.quorum import byzantine_count_max, offline_count_max
from formation.core.units import format_count, format_names
from formation.node.queries.probes.topology import Cut

INVITE_COMMAND = "formation cluster invite --voter"
# Cuts described in one text, and nodes named for each.
_CUT_COUNT_MAX, _NAMED_COUNT_MAX = 2, 4


def tolerance_of(voter_count: int, *, offline: Sequence[str], banned: Sequence[str], candidate_command: str = "") -> Tolerance:
    """Assess a committee.

    Args:
      offline, banned: names of voters. A banned one is not also listed as offline.
      candidate_command: the command that would make an existing member a voter, if there is one.
    """
    failures, byzantine = offline_count_max(voter_count), byzantine_count_max(voter_count)
    spare_count = failures - len(offline) - len(banned)
    failures_now = max(0, spare_count)
    byzantine_now = max(0, min(byzantine - len(banned), spare_count))
    text = _faults(failures, byzantine)
    if offline or banned:
        text = f"now {_faults(failures_now, byzantine_now)}; with all voters healthy, {text}"
    if spare_count < 0:
        advice = f"restart {', '.join(offline) or 'the voters'}, or if they are lost for good, recover without them"
        command = "formation recover"
    elif banned:
        advice, command = f"{banned[0]} is banned: remove or replace it", f"formation voter remove {banned[0]} --dismiss"
    elif offline:
        advice = f"restart {', '.join(offline)}, or remove a voter that is lost for good"
        command = f"formation voter remove {offline[0]} --dismiss"
    else:
        advice = _growth(voter_count)
        command = (candidate_command or INVITE_COMMAND) if advice else ""
    return Tolerance(
        failure_count=failures,
        byzantine_count=byzantine,
        failure_count_now=failures_now,
        byzantine_count_now=byzantine_now,
        text=text,
        advice=advice,
        command=command,
    )


def with_cuts(counted: Tolerance, cuts: Sequence[Cut], *, name_of: Callable[[str], str]) -> Tolerance:
    """Correct a tolerance that counts only voters, by the losses that the real paths do not survive."""
    if not cuts:
        return counted
    first = cuts[0]
    causes = "; ".join(_describe(cut, name_of) for cut in cuts[:_CUT_COUNT_MAX])
    if first.ends_quorum and len(first.lost) > 1:
        advice, command = "spread the voters over three homes, two of them reachable from the internet", INVITE_COMMAND
    else:
        advice = "make a second node reachable from the internet, by a forwarded port or on a public server"
        command = "formation net check"
    if counted["failure_count_now"] < counted["failure_count"]:
        advice, command = counted["advice"], counted["command"]
    if first.ends_quorum and len(first.lost) == 1:
        text = f"{_faults(0, 0)}: {causes}"
        return counted | {"failure_count_now": 0, "byzantine_count_now": 0, "text": text, "advice": advice, "command": command}
    return counted | {"text": f"{counted['text']}; but {causes}", "advice": advice, "command": command}


def _describe(cut: Cut, name_of: Callable[[str], str]) -> str:
    names = format_names(map(name_of, cut.lost), count_max=_NAMED_COUNT_MAX)
    effects = []
    if cut.ends_quorum:
        effects.append("the other voters have no quorum")
    if cut.parted:
        one, other = sorted(map(name_of, cut.parted[0]))
        more = f" (and {format_count(len(cut.parted) - 1, 'more pair')})" if cut.parted[1:] else ""
        effects.append(f"VMs on {one} and {other}{more} cannot reach each other")
    return f"without {names if len(cut.lost) == 1 else f'the home of {names} (one router)'}, {' and '.join(effects)}"


def _faults(failure_count: int, byzantine_count: int) -> str:
    return f"{format_count(failure_count, 'failure')}, {format_count(byzantine_count, 'Byzantine voter')}"


def _growth(voter_count: int) -> str:
    """Describe the smallest larger committee that tolerates more."""
    now = (offline_count_max(voter_count), byzantine_count_max(voter_count))
    for count in range(voter_count + 1, VOTER_COUNT_MAX + 1):
        if (better := (offline_count_max(count), byzantine_count_max(count))) != now:
            witness = " (one can be a witness, which runs no VMs)" if count == 3 else ""
            return f"{format_count(count - voter_count, 'more voter')}{witness} would tolerate {_faults(*better)}"
    return ""
