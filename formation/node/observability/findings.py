"""Words the findings of `doctor` that concern many VMs or problems."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from formation.core.units import format_names
from formation.node.observability.doctor import Finding, Mark
from formation.node.owner.problem import Problem

# VMs listed by name in one finding.
_NAMED_COUNT_MAX = 20
# Different causes listed in one finding.
CAUSE_COUNT_MAX = 5


def some_names(names: Iterable[str]) -> str:
    """List the first of these names."""
    return format_names(names, count_max=_NAMED_COUNT_MAX)


def grouped(problems: Sequence[Problem], *, more: str) -> Finding:
    """Combine problems into one warning. `more` is the command that shows all of them."""
    shown = problems[:CAUSE_COUNT_MAX]
    text = "; ".join(one.text for one in shown) + (f"; {more} shows more" if len(problems) > len(shown) else "")
    return Finding(Mark.WARN, text, fix="; ".join(dict.fromkeys(one.hint for one in shown)))
