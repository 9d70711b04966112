"""Build the wheel and the Debian package from one commit, and run every kind of test on them. Needs root.

Run the command again to continue. A change of code starts a new qualification. See docs/internals/qualify.md.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NoReturn

from formation.core.errors import FormationError, UsageError
from formation.core.units import parse_duration_s
from tests.qualify import verdict
from tests.qualify.commits import code_digest, git, resolve
from tests.qualify.record import Begun, Record
from tests.qualify.runner import Runner, say
from tests.qualify.stages import stages_of
from tests.qualify.workspace import Workspace

ROOT = Path(__file__).resolve().parents[2]
RECORDS = Path.home() / ".local/state/formation-qualify"
# Other users must be able to read it, and it must not be on a small tmpfs.
WORKSPACE = Path("/var/cache/formation-qualify")


def main(arguments: Sequence[str]) -> int:
    options = _parse(arguments)
    deadline_s = options.deadline or time.monotonic() + options.duration_s
    commit = resolve(ROOT, options.commit)
    digest = code_digest(ROOT, commit)
    directory = options.records.resolve() / digest
    workspace = Workspace(options.workspace.resolve(), dist=directory / "dist")
    if options.status:
        return _summarise(Record(directory), options.stages)
    if options.deadline:
        return _run(Record(directory), workspace, options)
    if os.geteuid() != 0:
        raise UsageError("many of the tests need root", hint="sudo ./bootstrap qualify")
    if not options.excuse:
        _choose(stages_of(digest, wheel=Path()), options.stages)
    workspace.lock()
    record = Record(directory)
    if options.excuse:
        verdict.excuse(record, _choose(record.stages, options.stages), text=options.excuse[0], reason=options.excuse[1])
        return _summarise(record, options.stages)
    return _continue_in(workspace, record, commit=commit, arguments=(*arguments, f"--deadline={deadline_s}"))


def _continue_in(workspace: Workspace, record: Record, *, commit: str, arguments: Sequence[str]) -> NoReturn:
    _begin(record, commit)
    workspace.prepare(ROOT, record.commit)
    # From here on, even the runner is the commit's, and nothing reads the checkout.
    places = (f"--records={record.directory.parent}", f"--workspace={workspace.path}", "--commit=HEAD")
    os.chdir(workspace.tree)
    os.execve(workspace.python, (workspace.python, "-m", "tests.qualify", *arguments, *places), workspace.env)


def _begin(record: Record, commit: str) -> None:
    if not record.commit:
        record.append(Begun(commit=commit))
    say(
        f"qualifying commit {record.commit[:12]}"
        + ("" if record.commit == commit else f", which has the code of {commit[:12]}")
    )
    if git(ROOT, "status", "--porcelain"):
        say("the checkout's uncommitted changes are left out")


def _run(record: Record, workspace: Workspace, options: argparse.Namespace) -> int:
    stages = stages_of(record.directory.name, wheel=workspace.wheel)
    chosen = _choose(stages, options.stages)
    if options.again:
        verdict.reopen(record, chosen)
    runner = Runner(record, workspace, deadline_s=options.deadline)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, runner.stop)
    runner.run(stages, chosen)
    return _summarise(record, options.stages)


def _summarise(record: Record, names: Sequence[str]) -> int:
    if not record.stages:
        raise UsageError("no test has run on this code", hint="./bootstrap qualify, or name an earlier commit with --commit")
    chosen = _choose(record.stages, names)
    say("\n".join(verdict.summary_of(record)))
    return 0 if verdict.result_of(record, chosen) == verdict.PASSED else 1


def _choose(stages: Iterable[str], names: Sequence[str]) -> list[str]:
    """The stages with these names, in that order. `deep` means all of its parts."""
    stages, chosen = list(stages), []
    for name in names:
        if not (found := [stage for stage in stages if name in (stage, stage.partition("-")[0])]):
            raise UsageError(f"no stage is named {name!r}", hint=f"choose from deep, {', '.join(stages)}")
        chosen += found
    return list(dict.fromkeys(chosen)) or stages


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./bootstrap qualify", description=__doc__)
    parser.add_argument("stages", nargs="*", metavar="STAGE", help="such as full, deep, deep-apps or kvm; default: all")
    parser.add_argument("--for", dest="duration", metavar="DURATION", help="stop after this time, such as 110m")
    parser.add_argument("--commit", default="HEAD", help="default: HEAD")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--status", action="store_true", help="only print the summary")
    action.add_argument("--again", action="store_true", help="also repeat what has failed or was skipped")
    action.add_argument(
        "--excuse",
        nargs=2,
        metavar=("TEXT", "REASON"),
        help="accept the skips, and the failures that have passed since, with TEXT in their name or message",
    )
    parser.add_argument("--records", type=Path, default=RECORDS, metavar="DIRECTORY", help=f"default: {RECORDS}")
    parser.add_argument("--workspace", type=Path, default=WORKSPACE, metavar="DIRECTORY", help=f"default: {WORKSPACE}")
    parser.add_argument("--deadline", type=float, help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args(arguments)
    if options.excuse and not all(map(str.strip, options.excuse)):
        parser.error("--excuse needs a text and a reason")
    options.duration_s = parse_duration_s(options.duration, what="--for") if options.duration else math.inf
    return options


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except FormationError as error:
        sys.exit(f"Error: {error.message}\nHint: {error.hint}")
    except KeyboardInterrupt:
        sys.exit(130)
