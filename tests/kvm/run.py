"""Runs one suite on this machine's KVM, and prints a line for each step. `python -m tests.kvm` starts it, here or inside."""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from tests.kvm.control import run_control
from tests.kvm.lab import Lab, open_lab
from tests.kvm.suites import AUTO, LIFE_CYCLE, SETUP, Step

IMAGE_FILE = "witness.tar"
CONTROL_FAILED_STATUS, CONTROL_PASSED_STATUS = 3, 4
"""The exit statuses after a failed suite."""
CONTROL_BEGINS = "control: running the same kernel under plain QEMU"
DRIVER_TESTS = ("tests/unit/vmm/hypervisor", "-k", "cloud-hypervisor and not fake and not test_mixed")
"""The cases for the real Cloud Hypervisor, which the tiers skip on a host without it."""


def run_steps(lab: Lab, suite: str, *, setup: Sequence[tuple[str, Step]], steps: Sequence[tuple[str, Step]]) -> bool:
    """Return whether every step passed. Only a failure in `setup` keeps later steps from running."""
    failed: list[str] = []
    for name, step in (*setup, *steps):
        began_s = time.monotonic()
        if dict(setup).keys() & failed:
            result, remark = "NOT RUN", ""
        else:
            try:
                result, remark = "ok", step(lab) or ""
            except AssertionError as exc:
                result, remark = "FAILED", str(exc)
            except Exception:  # noqa: BLE001 - reported as the step's result
                result, remark = "FAILED", traceback.format_exc(limit=-4, chain=False)
        if result != "ok":
            failed.append(name)
        print(f"{suite:<17}{name:<28}{result:<8}{time.monotonic() - began_s:4.0f} s  {remark}".rstrip(), flush=True)
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite")
    parser.add_argument("--out", type=Path, required=True, help=f"has {IMAGE_FILE}, and gets the logs")
    parser.add_argument("--accelerator", required=True)
    parser.add_argument("--slow", action="store_true")
    parser.add_argument("--only-control", action="store_true")
    options = parser.parse_args()
    if not options.only_control and _run_suite(options):
        return 0
    print(CONTROL_BEGINS, flush=True)
    has_passed = run_control(options.out / IMAGE_FILE, options.out, accelerator=options.accelerator)
    return CONTROL_PASSED_STATUS if has_passed else CONTROL_FAILED_STATUS


def _run_suite(options: argparse.Namespace) -> bool:
    if options.suite == "driver":
        # An emulated machine cannot write to the checkout.
        command = (sys.executable, "-m", "pytest", "-q", "--color=no", "-p", "no:cacheprovider", *DRIVER_TESTS)
        return subprocess.run(command, check=False).returncode == 0
    is_auto = options.suite == "auto"
    with open_lab(
        hypervisor="qemu" if is_auto else options.suite,
        accelerator=options.accelerator,
        image=options.out / IMAGE_FILE,
        logs=options.out,
        is_slow=options.slow,
    ) as lab:
        return run_steps(lab, options.suite, setup=SETUP, steps=AUTO if is_auto else LIFE_CYCLE)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    sys.exit(main())
