"""Play a year in the life of the reference home, and check its history (see docs/internals/contributing.md). Needs root."""

from __future__ import annotations

import argparse
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.e2e.homelab.year.history import Failure, Recorder, read_history
from tests.e2e.homelab.year.plan import KINDS, YEAR_DAYS, draw
from tests.e2e.homelab.year.report import report

HISTORY_FILE, COMMANDS_FILE = "history.jsonl", "commands.txt"
# However this process ends, the kernel kills everything that the run has started, and releases its disks.
_ENCLOSED = ("setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
# The machines must see the disks come and go. The shell stays, to reap orphans.
_INIT = ("sh", "-c", 'mount --make-rshared / && "$@"; exit $?', "sh")


def main() -> int:
    options = _parse()
    if options.check:
        return report(read_history(options.check / HISTORY_FILE))
    if options.plan:
        for episode in draw(options.seed, days=options.days, kinds=options.only):
            print(f"day {episode.day}:", " and ".join(map(str, episode.events)))
        return 0
    if options.inside:
        return _play(options)
    out = (options.out or Path(tempfile.mkdtemp(prefix=f"year-{options.seed}-"))).resolve()
    out.mkdir(parents=True, exist_ok=True)
    (out / HISTORY_FILE).touch()
    print(f"seed {options.seed}; history and logs: {out}", flush=True)
    again = (sys.executable, "-u", "-m", __spec__.parent, *sys.argv[1:], f"--seed={options.seed}", f"--out={out}", "--inside")
    status = _run_logged((*_ENCLOSED, *_INIT, *again), out / COMMANDS_FILE)
    return report(read_history(out / HISTORY_FILE)) or int(status != 0)


def _run_logged(command: tuple[str, ...], log: Path) -> int:
    """Show only the events. Ctrl-C reaches the run itself, which then removes its files."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}
    with log.open("w", buffering=1) as file, subprocess.Popen(command, **output) as run:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        for line in run.stdout:
            file.write(line)
            if line.startswith("=== "):
                print(line.removeprefix("=== "), end="", flush=True)
    return run.returncode


def _play(options: argparse.Namespace) -> int:
    from tests.e2e.homelab.year.household import running_household
    from tests.e2e.homelab.year.run import play

    recorder = Recorder(options.out / HISTORY_FILE)
    try:
        with running_household(recorder, options.out) as home:
            play(home, draw(options.seed, days=options.days, kinds=options.only), days=options.days)
    except Exception as exc:  # noqa: BLE001
        traceback.print_exc()
        recorder.add(Failure(at_s=time.time(), text=f"the run was aborted: {exc!r}"))
        return 1
    return 0


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.parent}", description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1 << 31), help="default: random")
    parser.add_argument("--days", type=int, default=YEAR_DAYS, help="fewer days have fewer events, but one of each kind")
    parser.add_argument("--out", type=Path, help="directory for the history and the logs; default: a temporary one")
    parser.add_argument("--only", nargs="+", choices=KINDS, default=list(KINDS), metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--plan", action="store_true", help="only print the events of the seed")
    parser.add_argument("--check", type=Path, metavar="DIR", help="only check the history of an earlier run")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.days < 1:
        parser.error("--days must be at least 1")
    if options.check and not (options.check / HISTORY_FILE).exists():
        parser.error(f"{options.check} contains no history")
    if not (options.plan or options.check or options.inside):
        if options.out and (options.out / HISTORY_FILE).exists():
            parser.error(f"{options.out} already contains a history; choose another directory")
        if os.geteuid() != 0:
            parser.error("namespaces and loop devices need root")
    return options


if __name__ == "__main__":
    sys.exit(main())
