"""Run a node in an emulated Raspberry Pi 5, in a cluster with two nodes of this x86-64 machine. Needs root."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from formation.core.errors import FormationError
from formation.core.linux.architecture import AMD64, ARM64, HOST
from formation.pack.base.rootfs import prepare_base
from formation.pack.store.caches import cache_of
from tests.arm64 import hub, steps, system
from tests.arm64.lab import Lab, open_lab
from tests.arm64.pi import Pi
from tests.cache import CACHE
from tests.kvm.__main__ import build_image, print_logs, report
from tests.kvm.outer import ROOT
from tests.kvm.run import IMAGE_FILE, run_steps

SUITES = {
    "node": "the Pi votes, holds a copy, builds, and runs a confined VM that grows",
    "app": "the guestbook runs across both architectures, through a copy, a restore, sleep and a power cut",
    "kvm": "the steps of ./bootstrap kvm, with two nodes inside the Pi",
}
DEFAULT_SUITES = ("node", "app")


def main() -> int:
    options = _parse()
    if HOST is not AMD64 or os.geteuid() != 0:
        sys.exit("Error: this needs root on an x86-64 machine\nHint: on arm64, run ./bootstrap kvm instead")
    suites = options.suites or DEFAULT_SUITES
    with tempfile.TemporaryDirectory(prefix="formation-arm64-") as name:
        logs = (options.out or Path(name)).resolve()
        logs.mkdir(parents=True, exist_ok=True)
        with prepared_lab(logs, has_kvm_suite="kvm" in suites) as lab:
            has_passed = _run_suites(lab, suites)
        if not has_passed:
            print_logs(logs)
    report("passed" if has_passed else "FAILED")
    return 0 if has_passed else 1


@contextmanager
def prepared_lab(logs: Path, *, has_kvm_suite: bool) -> Iterator[Lab]:
    """Download everything first, because the lab has no route out."""
    CACHE.mkdir(parents=True, exist_ok=True)
    report("preparing the Pi and the images (the first run downloads about 700 MB)")
    software, layout = system.prepare(CACHE), hub.prepare_layout(CACHE)
    for architecture in (AMD64, ARM64):
        prepare_base(CACHE, report=report, architecture=architecture).prepare_crun()
    packages = (cache_of(CACHE, ARM64) / name for name in ("packages", "crun"))
    files = {f"var/cache/formation/{path.relative_to(CACHE)}": path for path in packages if path.exists()}
    with tempfile.TemporaryDirectory(dir=CACHE, prefix="pi-run-") as disks, tempfile.TemporaryDirectory(prefix="fl-") as homes:
        if has_kvm_suite:
            build_image(image := Path(disks, IMAGE_FILE), "--platform", ARM64.platform)
            files |= {f"root/kvm/{IMAGE_FILE}": image} | {
                f"root/{name}": ROOT / name for name in ("tests/kvm", "tests/cache.py")
            }
        pi = Pi(software, Path(disks), logs=logs)
        pi.install(files)
        with open_lab(pi, Path(homes), layout=layout, logs=logs) as lab:
            yield lab


def _run_suites(lab: Lab, suites: tuple[str, ...]) -> bool:
    if not run_steps(lab, "set-up", setup=(("boot the Pi", steps.boot),), steps=()):
        return False
    results = []
    if "kvm" in suites:
        results.append(lab.pi.follow("python3 -m tests.kvm.run qemu --out=/root/kvm --accelerator=kvm --slow") == 0)
    if {"node", "app"} & set(suites) and not run_steps(lab, "set-up", setup=(("join", steps.form_cluster),), steps=()):
        return False
    if "node" in suites:
        results.append(run_steps(lab, "node", setup=(), steps=steps.NODE))
    if "app" in suites:
        results.append(run_steps(lab, "app", setup=(("deploy", steps.deploy),), steps=steps.APP))
    return all(results)


def _parse() -> argparse.Namespace:
    listing = "".join(f"\n  {name:<6}{text}" for name, text in SUITES.items())
    parser = argparse.ArgumentParser(
        prog="./bootstrap arm64", description=__doc__, epilog=f"suites:{listing}", formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"default: {' and '.join(DEFAULT_SUITES)}")
    parser.add_argument("--out", type=Path, metavar="DIRECTORY", help="keep the logs here")
    options = parser.parse_args()
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"no suite is named {unknown.pop()}; choose from {', '.join(SUITES)}")
    return options


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except FormationError as error:
        sys.exit(f"Error: {error.message}\nHint: {error.hint}")
    except KeyboardInterrupt:
        sys.exit(130)
