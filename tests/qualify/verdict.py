"""Judges a record, and summarises it.

A stage passes only if all of it has run, and nothing has failed or was skipped. A failure counts even if its test has passed
since. An excuse lifts a skip, or a failure whose test has passed since, and appears with its reason in every summary.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from formation.core.errors import UsageError
from formation.core.units import format_count, format_duration
from tests.qualify.record import Excused, Record, Reopened

PASSED, FAILED, INCOMPLETE, UNFINISHED, NOT_RUN = "passed", "FAILED", "INCOMPLETE", "unfinished", "not run"
FAILURE, PASSED_SINCE, SKIP = "FAILED", "FAILED, and passed later", "SKIPPED"


@dataclass(frozen=True, kw_only=True)
class Finding:
    kind: str
    stage: str
    piece: str
    unit: str
    name: str
    reason: str
    log: str
    excuse: str


def findings_of(record: Record, stages: Sequence[str]) -> list[Finding]:
    def finding(kind, entry, name, reason, log):
        excuse = "" if kind == FAILURE else record.excuses.get((entry.stage, name, log), "")
        place = {"stage": entry.stage, "piece": entry.piece, "unit": entry.unit}
        return Finding(kind=kind, name=name, reason=reason, log=log, excuse=excuse, **place)

    found = [
        finding(
            PASSED_SINCE if record.has_passed_since(failure) else FAILURE, failure, failure.name, failure.reason, failure.log
        )
        for failure in record.failures
    ]
    found += (finding(SKIP, unit, *skip, "") for unit in record.finished.values() for skip in unit.skipped.items())
    return [each for each in found if each.stage in stages]


def result_of(record: Record, stages: Sequence[str]) -> str:
    kinds = {finding.kind for finding in findings_of(record, stages) if not finding.excuse}
    if kinds - {SKIP}:
        return FAILED
    if not any(entry.stage in stages for entry in (*record.spent, *record.finished.values())):
        return NOT_RUN
    if any((stage, piece) not in record.finished for stage in stages for piece in record.stages[stage]):
        return UNFINISHED
    return INCOMPLETE if kinds else PASSED


def reopen(record: Record, stages: Sequence[str]) -> None:
    """Make the units run again that have not passed."""
    for finding in findings_of(record, stages):
        if finding.kind != PASSED_SINCE and not finding.excuse:
            for unit in (finding.piece, finding.unit):
                if (finding.stage, unit) in record.finished:
                    record.append(Reopened(stage=finding.stage, unit=unit))


def excuse(record: Record, stages: Sequence[str], *, text: str, reason: str) -> None:
    """Excuse the findings that have this text in their name or reason."""
    found = [each for each in findings_of(record, stages) if not each.excuse and (text in each.name or text in each.reason)]
    if not found:
        raise UsageError(f"no failure or skip has {text!r} in its name or reason", hint="./bootstrap qualify --status")
    if failing := [finding.name for finding in found if finding.kind == FAILURE]:
        raise UsageError(f"cannot excuse {failing[0]}: it has not passed since", hint="./bootstrap qualify --again")
    for finding in found:
        record.append(Excused(stage=finding.stage, name=finding.name, log=finding.log, reason=reason))


def summary_of(record: Record) -> Iterator[str]:
    stages = list(record.stages)
    findings = findings_of(record, stages)
    yield from _finding_lines(findings)
    known = {name for unit in record.finished.values() for name in unit.expected_failures}
    yield from (f"expected failure: {name}" for name in sorted(known))
    yield f"\n{'stage':<16}{'result':<12}{'pieces':>7}{'passed':>8}{'failed':>8}{'skipped':>9}{'time':>9}  logs"
    yield from (_stage_line(record, stage) for stage in stages)
    yield f"\nrecord, wheel, package and logs: {record.directory}"
    spent_s = sum(entry.duration_s for entry in record.spent)
    yield f"time: {format_duration(spent_s)} so far, and about {format_duration(_remaining_s(record))} to go"
    remarks = ((sum(bool(finding.excuse) for finding in findings), "excuse"), (len(known), "expected failure"))
    exceptions = " and ".join(format_count(count, what) for count, what in remarks if count)
    yield f"commit {record.commit[:12]}: {result_of(record, stages)}" + (f", with {exceptions}" if exceptions else "")


def _finding_lines(findings: Sequence[Finding]) -> Iterator[str]:
    skips = defaultdict(list)
    for finding in findings:
        excused = f"\n    excused: {finding.excuse}" if finding.excuse else ""
        if finding.kind == SKIP:
            skips[finding.stage, finding.reason + excused].append(finding.name)
        else:
            yield f"{finding.kind}: {finding.name}: {finding.reason}\n    {finding.log}{excused}"
    for (stage, reason), names in skips.items():
        yield f"{SKIP} in {stage}: {names[0]}{f' and {len(names) - 1} more' if names[1:] else ''}: {reason}"


def _stage_line(record: Record, stage: str) -> str:
    units, pieces = record.units_of(stage), record.stages[stage]
    progress = f"{sum((stage, piece) in record.finished for piece in pieces)}/{len(pieces)}"
    passed_count, skipped_count = sum(unit.passed_count for unit in units), sum(len(unit.skipped) for unit in units)
    failed_count = len({failure.name for failure in record.failures if failure.stage == stage})
    spent = [entry.duration_s for entry in record.spent if entry.stage == stage]
    line = f"{stage:<16}{result_of(record, [stage]):<12}{progress:>7}{passed_count:>8}{failed_count:>8}{skipped_count:>9}"
    return f"{line}{format_duration(sum(spent)):>9}  logs/{stage}" if spent else line


def _remaining_s(record: Record) -> float:
    return sum(
        expected_s
        for stage, pieces in record.stages.items()
        for piece, expected_s in pieces.items()
        if (stage, piece) not in record.finished
    )
