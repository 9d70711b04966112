"""`formation selftest`: prove on this machine that an app boots, and that its data survives."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Format, paint, printable, to_json
from formation.core.errors import ConflictError, UsageError
from formation.core.units import format_duration

if TYPE_CHECKING:
    from formation.cli.selftest.run import Result, Run

EXAMPLES = (
    "formation selftest                        exits with 1 if a step fails",
    "formation selftest --report report.json   also write a report that you can share",
)
_STYLES = {"ok": "green", "fail": "red"}
_NAME_WIDTH, _TIME_WIDTH = 8, 6


@command(root, "selftest", examples=EXAMPLES, common=False)
def selftest(
    cli: Cli,
    report: Annotated[
        Path | None,
        typer.Option("--report", metavar="FILE", help="Write the hardware and the results, without names or addresses."),
    ] = None,
) -> int:
    """Test this machine with a real app.

    Boots an app on a temporary node, and tries a volume, a host folder, a port, a backup, a restore, a clone and an undone
    update. Your own node and apps are not touched, and nothing is sent anywhere.
    """
    from formation.cli.actions.progress import Progress
    from formation.cli.selftest.report import shareable_report, summary
    from formation.cli.selftest.run import Observer, run_selftest
    from formation.core.files.os_errors import host_errors

    if report is not None:
        _check_report_path(report)
    _check_node(cli)
    progress = Progress(cli.out)

    def on_start(name: str) -> None:
        if progress.moves:
            # The step's result is longer, and overwrites this.
            print(f"...   {name}", end="\r", file=sys.stderr, flush=True)

    def on_result(result: Result) -> None:
        if cli.out.is_for_people:
            _print_result(cli, result)
        else:
            progress.step(f"{result.name}: {result.text}", result.elapsed_s, is_bad=result.mark != "ok")

    run = run_selftest(cli.settings, Observer(on_start=on_start, on_result=on_result, on_remark=progress.print_message))
    if cli.out.is_for_people:
        _print_verdict(cli, run)
    elif cli.out.format is Format.CSV or cli.out.format is Format.NAME:
        cli.out.rows(summary(run)["steps"], (), name="name")
    elif not cli.quiet:
        cli.out.record(summary(run), (), name="passed")
    if report is not None:
        with host_errors(f"cannot write {report}", hint="choose another path"), report.open("x", encoding="utf-8") as file:
            file.write(to_json(shareable_report(run, cli.settings)) + "\n")
        cli.out.remark(f"The report is in {report}. It has not been sent anywhere.")
    return 0 if run.has_passed else 1


def _check_report_path(path: Path) -> None:
    """Fail before the test has taken its minutes."""
    if os.path.lexists(path):
        raise ConflictError(f"cannot write the report: {path} exists", hint="remove it, or choose another name")
    if not (os.path.isdir(path.parent) and os.access(path.parent, os.W_OK | os.X_OK)):
        raise UsageError(f"cannot write the report: {path.parent} is not a writable directory", hint="choose another path")


def _check_node(cli: Cli) -> None:
    """A pass must not be taken for that of another machine's node, or of another user's."""
    if cli.is_remote and (cli.host or cli.context):
        raise UsageError(f"the self-test cannot test {cli.address} from here", hint="run formation selftest on that machine")
    if cli.is_remote:
        cli.out.warn(f"this tests the machine that you type on, and not {cli.address}")
    elif not os.path.exists(cli.path("node.manifest")):
        cli.out.warn("you have no node on this machine; if root or another user has one, run the test as that user")


def _print_result(cli: Cli, result: Result) -> None:
    # Upper case makes a failure visible without colour.
    mark = f"{result.mark.upper() if result.mark == 'fail' else result.mark:<4}"
    elapsed = "" if result.mark == "skip" else format_duration(result.elapsed_s)
    head = f"  {result.name:<{_NAME_WIDTH}}  {elapsed:>{_TIME_WIDTH}}  "
    first, *further = (*result.text.split("\n"), *([f"→ {result.fix}"] if result.fix else []))
    cli.out.styled_line(paint(mark, _STYLES.get(result.mark, ""), color=cli.out.color_out) + head + printable(first))
    for line in further:
        cli.out.line(" " * len(mark + head) + line)


def _print_verdict(cli: Cli, run: Run) -> None:
    elapsed = format_duration(sum(result.elapsed_s for result in run.results))
    failed = ", ".join(result.name for result in run.results if result.mark == "fail")
    cli.out.line(f"\nFailed: {failed}." if failed else f"\nAll steps have passed, in {elapsed}.")
    if run.host.get("accelerator") == "tcg":
        cli.out.line(f"The VMs were emulated: {run.host['why']}." + (f"\n→ {run.host['hint']}" if run.host["hint"] else ""))
