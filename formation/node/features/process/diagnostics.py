"""Collects the warnings, findings and metrics of all features, and serves them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import trio

from formation.api.host import RUN_DOCTOR, ShownFinding
from formation.api.node import GET_STATUS, Status, Trouble
from formation.node.feature import Feature, Findings
from formation.node.http.route import ApiRoute, RawResponse, RouteRequest, RouteResponse, json_route
from formation.node.observability.doctor import Finding, Mark, finding_json
from formation.node.observability.prometheus import CONTENT_TYPE, MetricSnapshot
from formation.node.owner.household import Household
from formation.node.owner.problem import MACHINE, Problem, Problems, Source, explained
from formation.node.queries.status import StatusReport
from formation.supervision import contained


class Diagnostics:
    """A feature that fails to report does not hide the reports of the others."""

    def __init__(self, problems: Problems, reported_elsewhere: Callable[[], list[Problem]], household: Household) -> None:
        self.problems = problems
        self._reported_elsewhere, self._household = reported_elsewhere, household
        self.features: list[Feature] = []

    def add(self, feature: Feature) -> None:
        """Include a feature in all reports."""
        self.features.append(feature)
        for source in feature.problems:
            self.problems.add_source(_ContainedSource(f"{feature.name} (problems)", source))

    def warnings(self, viewer: str = "") -> list[Trouble]:
        """Return the present problems that concern an account or else the operator, followed by the advice."""
        problems = [one for one in self.problems.shown() + self._reported_elsewhere() if self._household.shows(one, viewer)]
        # Another node reports a problem of its own once to each of its owners.
        shown = {(one.kind, one.text, one.hint): one for one in explained(problems)}
        warnings = list(map(_trouble, shown.values()))
        for feature in self.features:
            for advise in feature.advice:
                with contained(f"{feature.name} (advice)"):
                    warnings += advise()
        return warnings

    async def probe(self) -> dict[str, Finding]:
        """Run all probes concurrently, and return their findings in the order of the features."""
        probes = []
        for feature in self.features:
            probes += [(feature, probe) for probe in feature.probes]
        results = [_failure(feature) for feature, _ in probes]

        async def run(index: int) -> None:
            feature, probe = probes[index]
            with contained(f"{feature.name} (checks)"):
                results[index] = await probe() or {}

        async with trio.open_nursery() as nursery:
            for index in range(len(probes)):
                nursery.start_soon(run, index)
        findings: dict[str, Finding] = {}
        for result in results:
            findings.update(result)
        return findings

    def check(self) -> dict[str, Finding]:
        """Run all checks."""
        findings: dict[str, Finding] = {}
        for feature in self.features:
            for check in feature.checks:
                result = _failure(feature)
                with contained(f"{feature.name} (checks)"):
                    result = check()
                findings.update(result)
        return findings

    def metrics_text(self) -> str:
        """Collect all metrics, and render them in the Prometheus text format."""
        snapshot = MetricSnapshot()
        for feature in self.features:
            for collect in feature.metrics:
                with contained(f"{feature.name} (metrics)"):
                    collect(snapshot)
        return snapshot.text()


@dataclass(frozen=True, slots=True)
class DiagnosticsApi:
    """Handles the routes that report on the whole node."""

    diagnostics: Diagnostics
    status: StatusReport
    examine_host: Callable[[], Awaitable[list[ShownFinding]]]

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            ApiRoute("GET", "/metrics", self.get_metrics, answer="text/plain"),
            json_route(GET_STATUS, self.get_status),
            json_route(RUN_DOCTOR, self.get_doctor),
        )

    async def get_metrics(self, _: RouteRequest) -> RouteResponse:
        """Get this node's metrics in the Prometheus text format. See docs/reference/metrics.md."""
        return RawResponse(CONTENT_TYPE, self.diagnostics.metrics_text().encode())

    async def get_status(self, request: RouteRequest) -> Status:
        """Get a summary of this node, its cluster and its host, with warnings."""
        await self.status.survey.refresh()
        return self.status.summary(request.viewer)

    async def get_doctor(self, _: RouteRequest) -> list[ShownFinding]:
        """Run the node and host checks."""
        host: list[ShownFinding] = []

        async def check_host() -> None:
            host.extend(await self.examine_host())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_host)
            probed = await self.diagnostics.probe()
        findings = self.diagnostics.check() | probed
        return [finding_json(name, finding) for name, finding in findings.items()] + host


@dataclass(slots=True)
class _ContainedSource:
    """Repeats its last result while it fails. The owner would otherwise be told that those problems have ended."""

    name: str
    source: Source
    last: Sequence[Problem] = ()

    def __call__(self) -> Sequence[Problem]:
        with contained(self.name):
            self.last = list(self.source())
        return self.last


def _trouble(problem: Problem) -> Trouble:
    trouble = Trouble(kind=problem.kind, text=problem.text, hint=problem.hint)
    if problem.app:
        trouble["app"], trouble["owner"] = problem.app, problem.account
    if problem.kind == MACHINE and problem.subject:
        trouble["node_id"] = problem.subject
    if problem.is_cause:
        trouble["cause_id"] = problem.subject
    if problem.part_of:
        trouble["part_of"] = problem.part_of
    return trouble


def _failure(feature: Feature) -> Findings:
    return {feature.name: Finding(Mark.WARN, "not tested: the check had an internal error", fix="formation node logs")}
