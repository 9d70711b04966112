"""Upgrades the user's machines one by one, and stops at the first failure.

The command keeps no state. Each machine reports what it runs, so running the command again continues where it has stopped.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

from formation.api.node import GET_STATUS
from formation.api.upgrade import InstalledVersion
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, table_lines
from formation.cli.framework.terminal_text import printable
from formation.cli.upgrade.cluster_plan import Cluster, Machine, Plan, describe_risk, make_plan, risk_of
from formation.cli.upgrade.cluster_remote import POLL_S, Upload, read_upload, upgrade_remote
from formation.cli.upgrade.cluster_survey import read_report, survey, with_reports
from formation.core.errors import (
    ConflictError,
    FormationError,
    InterruptedByUserError,
    QuorumError,
    UnavailableError,
    UsageError,
    error_from_code,
)
from formation.core.units import format_count, format_duration
from formation.releases import Capability

# A node that has restarted catches up in seconds.
SETTLE_S_MAX = 300.0
_DIGEST_LENGTH_SHOWN = 8


class Outcome(TypedDict):
    """What a machine runs at the end."""

    name: str
    version: str
    result: str


_COLUMNS: tuple[Column[Outcome], ...] = (
    Column("MACHINE", lambda row: row["name"]),
    Column("VERSION", lambda row: row["version"]),
    Column("RESULT", lambda row: row["result"]),
)


def upgrade_machines(cli: Cli, wheel: Path | None, *, upgrade_local: Callable[[], None] | None, yes: bool) -> None:
    """Install a wheel on the user's machines, or with None undo their latest upgrade.

    Args:
      upgrade_local: does that on this machine; None if the connected node is on another.
      yes: do not ask for a confirmation of the plan.

    Raises:
      FormationError: the error of the first machine that has failed, or no machine can be changed from here.
    """
    try:
        cluster = survey(cli, has_local=upgrade_local is not None)
    except FormationError as error:
        if upgrade_local is None:
            raise
        # The upgrade, or its undo, may be what repairs the node.
        cli.out.remark(f"No other machine is changed, because this one's node cannot list them: {error.message}")
        upgrade_local()
        return
    if upgrade_local is not None and len(cluster.machines) == 1:
        upgrade_local()
        return
    cluster, content = with_reports(cli, cluster), None if wheel is None else read_upload(wheel)
    _check_idle(cluster)
    plan = make_plan(cluster, None if content is None else content.code_digest)
    rollout = _Rollout(cli=cli, cluster=cluster, plan=plan, wheel=content, upgrade_local=upgrade_local)
    rollout.show_plan()
    if not plan.steps and (content is None or not plan.unchanged):
        what = "has an upgrade to undo" if content is None else "can be upgraded"
        raise ConflictError(f"no machine that accepts your key {what}", hint="run formation upgrade on the machine itself")
    refusal = UsageError("the plan needs a confirmation", hint="add --yes")
    question = f"{'Undo the upgrade of' if content is None else 'Upgrade'} {format_count(len(plan.steps), 'machine')}?"
    if not plan.steps or yes or is_confirmed(cli, question, refusal=refusal):
        rollout.run()


def _check_idle(cluster: Cluster) -> None:
    """A machine that is still being checked may yet switch back, or restart at the same time as the next."""
    for machine in cluster.machines:
        if machine.is_proven and machine.report and machine.report["is_switching"]:
            raise ConflictError(f"{machine.name} is still being upgraded", hint="run the command again in a few minutes")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Rollout:
    cli: Cli
    cluster: Cluster
    """As it was when the plan was made."""
    plan: Plan
    wheel: Upload | None
    upgrade_local: Callable[[], None] | None

    def show_plan(self) -> None:
        if self.plan.steps:
            self._say("One by one, in this order:")
        for number, machine in enumerate(self.plan.steps, 1):
            report, role = machine.report, "voter" if machine.is_voter else "follower"
            current = _version_text(report["current"]) if report else machine.version
            back = (
                f", and goes back to {_version_text(report['previous'])}"
                if not self.wheel and report and report["previous"]
                else ""
            )
            self._say(
                f"  {number}. {machine.name}{' (this machine)' if machine.is_local else ''}, a {role}, runs {current}{back}"
            )
            for sentence in describe_risk(self.cluster, risk_of(self.cluster, machine)):
                self._say(f"     {sentence}")
        for each in self.plan.skipped:
            self._say(f"Not {each.machine.name}: {each.reason}. On that machine: {each.command}")

    def run(self) -> None:
        results = {each.node_id: "unchanged" if self.wheel is None else "up to date" for each in self.plan.unchanged}
        results |= {each.machine.node_id: f"skipped: {each.reason}" for each in self.plan.skipped}
        results |= {each.node_id: "not started" for each in self.plan.steps}
        try:
            for index, machine in enumerate(self.plan.steps):
                self._wait_until_safe(machine, after=self.plan.steps[index - 1] if index else None)
                results[machine.node_id] = "failed"
                self._change(machine)
                results[machine.node_id] = "undone" if self.wheel is None else "upgraded"
        except KeyboardInterrupt:
            message = "interrupted; another machine that has begun finishes by itself"
            raise InterruptedByUserError(message, hint="run the command again to continue") from None
        except FormationError:
            self._show_results(results)
            raise
        self._show_results(results)

    def _change(self, machine: Machine) -> None:
        self._say(f"{'Undoing the upgrade of' if self.wheel is None else 'Upgrading'} {machine.name}…")
        try:
            if machine.is_local and self.upgrade_local is not None:
                self.upgrade_local()
            else:
                upgrade_remote(self.cli, machine, self.wheel)
        except FormationError as error:
            hint = f"on {machine.name}: {error.hint}" if error.hint and not machine.is_local else error.hint
            raise error_from_code(error.code, f"stopped at {machine.name}: {error.message}", hint) from error

    def _wait_until_safe(self, machine: Machine, *, after: Machine | None) -> None:
        """Wait until the previous machine has caught up, and nothing depends on this one that the plan has not named."""
        deadline_s, shown, height = time.monotonic() + SETTLE_S_MAX, "", None
        while True:
            try:
                now = survey(self.cli, has_local=self.upgrade_local is not None)
                height = now.height if height is None else height
                reason = self._reason_to_wait(machine, now, after=after, height=height)
            except UnavailableError as error:
                reason = error.message
            if not reason:
                return
            if time.monotonic() >= deadline_s:
                raise QuorumError(
                    f"stopped before {machine.name}, after waiting {format_duration(SETTLE_S_MAX)}: {reason}",
                    hint="check formation status, then run the command again",
                )
            if reason != shown:
                self._say(f"Waiting: {(shown := reason)}")
            time.sleep(POLL_S)

    def _reason_to_wait(self, machine: Machine, now: Cluster, *, after: Machine | None, height: int) -> str:
        online = {each.node_id: each for each in now.machines if each.is_online}
        if offline := [each.name for each in (after, machine) if each and each.node_id not in online]:
            return f"{offline[0]} is offline"
        lag = self._lag_of(online[after.node_id], now, height=height) if after else ""
        return lag or self._new_risk(online[machine.node_id], now)

    def _lag_of(self, machine: Machine, now: Cluster, *, height: int) -> str:
        if self.cluster.has_quorum and not now.has_quorum:
            return "the cluster has no quorum"
        if Capability.REMOTE_UPGRADES.is_absent_from(machine.version):
            return ""
        state = self.cli.own_client.fetch(GET_STATUS)["state"] if machine.is_connected else read_report(self.cli, machine)
        has_caught_up = state["is_level"] and state["height"] >= height and state["has_quorum"] >= self.cluster.has_quorum
        return "" if has_caught_up else f"{machine.name} has not caught up with the cluster"

    def _new_risk(self, machine: Machine, now: Cluster) -> str:
        risk = risk_of(now, machine)
        if risk.is_within(risk_of(self.cluster, machine)):
            return ""
        return f"more depends on {machine.name} than the plan has said. {' '.join(describe_risk(now, risk))}"

    def _show_results(self, results: dict[str, str]) -> None:
        try:
            now = with_reports(self.cli, survey(self.cli, has_local=self.upgrade_local is not None))
            machines = {each.node_id: each for each in now.machines}
        except FormationError:
            machines = {}
        rows = []
        for planned in sorted(self.cluster.machines, key=lambda each: each.name):
            machine = machines.get(planned.node_id)
            unreported = InstalledVersion(version=machine.version if machine else "", digest="")
            current = machine.report["current"] if machine and machine.report else unreported
            rows.append(Outcome(name=planned.name, version=_version_text(current), result=results[planned.node_id]))
        # The command's result is that of this machine, and a script expects only one.
        for line in table_lines(rows, _COLUMNS, headers=True, color=False, crop=False):
            self._say(line)

    def _say(self, line: str) -> None:
        """Other machines choose parts of these lines, and must not add one."""
        self.cli.out.remark(printable(line))


def _version_text(installed: InstalledVersion) -> str:
    version, digest = installed["version"] or "unknown", installed["digest"][:_DIGEST_LENGTH_SHOWN]
    return f"{version} ({digest})" if digest else version
