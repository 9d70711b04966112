"""Results as documents: the README's table, and a page with all figures and their plots."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path

from bench.plot import plot_curves, plot_ratios
from bench.report import circumstances, curves, name_of, number, ours_over, remarks, spread
from bench.results import LIMIT, Figure, Result, Summary, encode_results, ratio, read_results
from bench.scenario import Headline, Scenario, all_scenarios

KEPT = Path("bench/figures.jsonl")
"""The results that the documents show."""
_TABLE = re.compile(r"(?<=<!-- figures -->\n).*?(?=<!-- /figures -->)", re.DOTALL)
_PREFACE = """# Figures

Written by `python -m bench report`; `bench/README.md` says how to measure. Figures are medians, with the least, the most and
the number of samples. Systems take turns, and ratios are taken round by round, so they need not be the ratios of the medians.
Where the load average is above the number of cores, other work competed: trust ratios, counts and CPU times more than rates
and latencies.

What is marked *simulated* is the real code on a simulated network; what is marked *modelled* is computed, as its section says.
"""


def publish(results: Mapping[str, Result], root: Path) -> str:
    """Put these in the place of what a checkout shows of the same scenarios; the README's new table."""
    known = {**read_results(root / KEPT), **results}
    kept = {name: known[name] for name in all_scenarios() if name in known}
    (root / KEPT).write_bytes(encode_results(kept.values()))
    for old in (root / "docs" / "figures").glob("*.svg"):
        old.unlink()
    write_page(kept, root / "docs")
    readme, table = root / "README.md", headline_table(kept)
    readme.write_text(_TABLE.sub(lambda _: table, readme.read_text()))
    return table


def write_page(results: Mapping[str, Result], folder: Path) -> Path:
    """`figures.md`, and its plots in `figures/` beside it."""
    (folder / "figures").mkdir(parents=True, exist_ok=True)

    def picture(name: str, svg: str) -> str:
        path = "figures/" + re.sub(r"\W+", "-", name.lower()) + ".svg"
        (folder / path).write_text(svg)
        return f"![{name}]({path})"

    parts, scenarios = [_PREFACE, headline_table(results)], all_scenarios()
    if advantages := dict(_advantages(results)):
        parts.append(picture("headline", plot_ratios(advantages)))
    parts.append(" ·\n".join(f"[{name}](#{name})" for name in results))
    for name, result in results.items():
        parts.append(f"## {name}")
        if scenario := scenarios.get(name):
            plots = {what: plot_curves(found, axis=scenario.axis) for what in scenario.plots if (found := curves(result, what))}
            parts.append(f"**{scenario.title}.**\n{scenario.about}")
            parts.append("\n".join(picture(f"{name}: {what}", svg) for what, svg in plots.items()))
        parts.append("\n".join(_table(result, scenario)))
        parts.append("\n".join(f"- {remark}" for remark in remarks(result, scenario)))
        changes = "".join(f" --set {shlex.quote(change)}" for change in result.changes)
        parts.append(f"`python -m bench run {name} --size {result.size}{changes}`:\n{circumstances(result)}")
    (folder / "figures.md").write_text("\n\n".join(part.strip() for part in parts if part) + "\n")
    return folder / "figures.md"


def headline_table(results: Mapping[str, Result]) -> str:
    """Empty, if none of these has a row."""
    rows = list(_headlines(results))
    if not rows:
        return ""
    lines = ["| | Formation | beside (ours ÷ theirs) | the machine's limit (ours ÷ it) |", "|---|---|---|---|"]
    for result, headline, group in rows:
        label = f"{headline.label} {'↑' if headline.better == 'more' else '↓'}" + (" (with faults)" if result.faults else "")
        if (ours := group.get(headline.system)) is None:
            lines.append(f"| {label} | not measured | | |")
            continue
        rivals = (_beside(group[name], ours=ours) if name in group else f"{name}: not measured" for name in headline.beside)
        limits = (_beside(figure, ours=ours) for name, figure in group.items() if name.startswith(LIMIT))
        lines.append(f"| {label} | {_amount(ours)} | {'; '.join(rivals)} | {'; '.join(limits) or '–'} |")
    loads = [load for result, _, _ in rows for load in result.load]
    machines = "; ".join(dict.fromkeys(result.machine for result, _, _ in rows))
    lines += ("", "↑ more is better, ↓ less; ? the rounds disagree on who is ahead. Ratios are medians of those of each round.")
    lines += (f"All nodes on {machines}; load average {min(loads)} to {max(loads)}.", "")
    return "\n".join(lines)


def _headlines(results: Mapping[str, Result]) -> Iterator[tuple[Result, Headline, dict[str, Figure]]]:
    for name, scenario in all_scenarios().items():
        for headline in scenario.headlines if name in results else ():
            group = results[name].groups().get((headline.what, headline.at), ())
            yield results[name], headline, {figure.system: figure for figure in group}


def _advantages(results: Mapping[str, Result]) -> Iterator[tuple[str, Summary]]:
    for _, headline, group in _headlines(results):
        for name in headline.beside:
            if (ours := group.get(headline.system)) and (other := group.get(name)):
                found = ratio(ours, below=other) if headline.better == "more" else ratio(other, below=ours)
                if found and found.low > 0:
                    yield f"{headline.label}: {name}", found


def _amount(figure: Figure) -> str:
    return f"{number(figure.summary.median)} {figure.unit}"


def _beside(other: Figure, *, ours: Figure) -> str:
    over = ratio(ours, below=other)
    doubt = "?" if over and over.low < 1 < over.high else ""
    times = f" ({number(float(f'{over.median:.2g}'))}×{doubt})" if over else ""
    return f"{name_of(other).removeprefix(LIMIT)}: {number(other.summary.median)}{times}"


def _table(result: Result, scenario: Scenario | None) -> Iterator[str]:
    yield f"| | {scenario.axis if scenario else ''} | of | median | spread | ours ÷ this |\n|---|--:|---|--:|---|---|"
    last = ""
    for (what, at), group in result.groups().items():
        for figure in group:
            over = ours_over(figure, group)
            cells = (what if what != last else "", "" if at is None else f"{at:,}", name_of(figure), _amount(figure))
            times = f"{number(over.median)} ({spread(over)})" if over else ""
            yield f"| {' | '.join((*cells, spread(figure.summary), times))} |"
            last = what
