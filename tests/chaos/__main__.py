"""Run real nodes and VMs under faults, and check the recorded history (see docs/internals/chaos.md). Needs root."""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess
import sys
import tempfile
from pathlib import Path

from formation.core.errors import UsageError
from formation.core.units import parse_duration_s
from tests.chaos.check import report
from tests.chaos.faults import FAULTS
from tests.chaos.history import read_history
from tests.chaos.run import HISTORY_FILE, Run

# However this process ends, the kernel kills everything that the run started and removes its mounts.
_ENCLOSED = ("setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
# PID 1 inherits the guests of killed nodes, so it is a shell that reaps them.
_REAPER = ("sh", "-c", '"$@"; exit $?', "sh")


def main() -> int:
    options = _parse()
    if options.inside:
        run = Run(seed=options.seed, voter_count=options.voters, folder=options.inside, out=options.out)
        run.play(
            duration_s=options.duration,
            vm_count=options.vms,
            failover_s=int(options.failover),
            kinds=options.faults,
            outage_s=options.outage,
        )
        return 0
    out = (options.out or Path(tempfile.mkdtemp(prefix=f"chaos-{options.seed}-"))).resolve()
    out.mkdir(parents=True, exist_ok=True)
    print(f"seed {options.seed}; history and logs: {out}", flush=True)
    with tempfile.TemporaryDirectory(prefix="chaos-") as folder:
        again = [sys.executable, "-m", "tests.chaos", *sys.argv[1:], f"--seed={options.seed}", f"--out={out}"]
        if subprocess.run([*_ENCLOSED, *_REAPER, *again, f"--inside={folder}"], check=False).returncode:
            print("the run was aborted: no verdict")
            return 2
    return report(read_history(out / HISTORY_FILE))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="nox -s chaos --", description=__doc__)
    parser.add_argument("--duration", type=_seconds, default="10m", help="how long to inject faults: 90s, 10m (default), 4h")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1 << 31), help="default: random")
    parser.add_argument(
        "--voters", type=int, choices=range(4, 11), default=4, help="number of voters, of which f are Byzantine"
    )
    parser.add_argument(
        "--vms", type=int, choices=range(1, 9), default=2, help="number of VMs with failover; one more has it off"
    )
    parser.add_argument("--failover", type=_seconds, default="20s", help="lease duration of those VMs, 15s to 2m")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), metavar="KIND", help=", ".join(FAULTS))
    parser.add_argument("--outage", type=_seconds, default=0.0, help="first keep nodes with VMs down for this long, such as 6m")
    parser.add_argument("--out", type=Path, help="directory for the history and node logs; default: a temporary one")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.out and (options.out / HISTORY_FILE).exists():
        parser.error(f"{options.out} already contains a history")
    if os.geteuid() != 0:
        parser.error("namespaces and mounts need root")
    return options


def _seconds(text: str) -> float:
    try:
        return parse_duration_s(text, what="duration")
    except UsageError as exc:
        raise argparse.ArgumentTypeError(exc.message) from exc


if __name__ == "__main__":
    sys.exit(main())
