"""Benchmark Formation against comparable systems; see bench/README.md."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.pages import KEPT, publish, write_report
from bench.report import as_text, compare
from bench.results import encode_results, read_results
from bench.runner import ROOT, exit_on_signals, run_scenario
from bench.scenario import GROUPS, SIZES, ScenarioError, all_scenarios, choose
from bench.sheet import CannotMeasureError


def main(words: Sequence[str]) -> int:
    """Return the exit status: 1 if a scenario had a fault, 2 for a usage error."""
    given = _parser().parse_args(words)
    try:
        return int(given.do(given))
    except (ScenarioError, CannotMeasureError, OSError, msgspec.DecodeError) as exc:
        print(f"Error: {exc}", file=sys.stderr)
        return 1 if isinstance(exc, CannotMeasureError) else 2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    verbs = parser.add_subparsers(required=True)
    verbs.add_parser("list", help="list the scenarios").set_defaults(do=_list)
    run = verbs.add_parser("run", help="run scenarios")
    run.add_argument("scenario", nargs="+", help=f"a scenario name, a TOML file, or a group: {', '.join(GROUPS)}, all")
    run.add_argument("--size", choices=SIZES, default="small", help="default: small")
    run.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="override a plan value (TOML syntax)")
    run.add_argument("--out", type=Path, help="append results to this JSON lines file; default: a new file in bench/runs")
    run.set_defaults(do=_run)
    report = verbs.add_parser("report", help="show results")
    report.add_argument("file", nargs="*", type=Path, default=[ROOT / KEPT], help=f"default: {KEPT}")
    report.add_argument("--to", type=Path, metavar="DIRECTORY", help="write all figures as a Markdown page with plots")
    report.set_defaults(do=_report)
    for verb in (run, report):
        verb.add_argument("--publish", action="store_true", help="store the results and regenerate docs/internals/figures.md")
    both = verbs.add_parser("compare", help="compare two result files")
    both.add_argument("before", type=Path)
    both.add_argument("after", type=Path)
    both.set_defaults(do=_compare)
    return parser


def _list(_: argparse.Namespace) -> int:
    for scenario in all_scenarios().values():
        print(f"{scenario.name:<12} {scenario.group:<9} {scenario.title}")
    return 0


def _run(given: argparse.Namespace) -> int:
    scenarios = [each for word in given.scenario for each in choose(word)]
    for scenario in scenarios:
        # Validate every plan first, so that a mistake in the last one does not surface an hour later.
        scenario.plan(given.size, given.set)
    out: Path = given.out or ROOT / "bench" / "runs" / time.strftime("%Y%m%d-%H%M%S.jsonl")
    out.parent.mkdir(parents=True, exist_ok=True)
    results = {}
    for number, scenario in enumerate(scenarios, start=1):
        print(f"[{number}/{len(scenarios)}] {scenario.title} …", file=sys.stderr, flush=True)
        result = results[scenario.name] = run_scenario(scenario, given.size, given.set)
        with out.open("ab") as file:
            file.write(encode_results([result]))
        print(as_text(result, scenario), flush=True)
    if given.publish:
        print(publish(results, ROOT))
    print(f"Results: {out}", file=sys.stderr)
    return int(any(result.faults for result in results.values()))


def _report(given: argparse.Namespace) -> int:
    results, scenarios = read_results(*given.file), all_scenarios()
    if given.to:
        print(write_report(results, given.to))
    if given.publish:
        print(publish(results, ROOT))
    if not (given.to or given.publish):
        print("\n".join(as_text(result, scenarios.get(name)) for name, result in results.items()))
    return 0


def _compare(given: argparse.Namespace) -> int:
    print("\n".join(compare(before=read_results(given.before), after=read_results(given.after))))
    return 0


if __name__ == "__main__":
    exit_on_signals()
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
