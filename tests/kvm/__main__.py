"""Run real nodes and VMs on KVM, with each hypervisor. On a host without working KVM, they run inside an emulated machine."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from formation.cli.demo.local_network import local_network
from formation.core.errors import FormationError, HostError
from formation.vmm.hypervisor.detect import CLOUD_HYPERVISOR_ENV, examine_hypervisor, find_cloud_hypervisor
from tests.cache import CACHE
from tests.e2e.conftest import Commands
from tests.kvm import outer
from tests.kvm.app import CACHE_FOLDER, export_cache
from tests.kvm.lab import ONE_VOTER
from tests.kvm.run import CONTROL_BEGINS, CONTROL_FAILED_STATUS, CONTROL_PASSED_STATUS, IMAGE_FILE

SUITES = ("qemu", "cloud-hypervisor", "auto", "driver")
# Several times what a suite takes under emulation.
SUITE_TIMEOUT_S = 7200.0
# Only a frozen or crashed emulated machine gets another attempt. A failed step never does.
ATTEMPT_COUNT_MAX = 2
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
_EVIDENCE = {
    CONTROL_PASSED_STATUS: "; the same kernel runs under plain QEMU, so suspect Formation",
    CONTROL_FAILED_STATUS: "; the same kernel fails under plain QEMU too, so this machine is at fault",
}

report = partial(print, flush=True)


def main() -> int:
    options = _parse()
    results: dict[str, str] = {}
    try:
        cloud_hypervisor = find_cloud_hypervisor()[0].resolve()
    except HostError as exc:
        # A suite that was named, or a binary that was named, is not optional.
        if set(options.suites) - {"qemu"} or os.environ.get(CLOUD_HYPERVISOR_ENV):
            raise
        cloud_hypervisor = None
        results = dict.fromkeys(() if options.suites else SUITES[1:], f"NOT RUN: {exc.message}; {exc.hint}")
    with tempfile.TemporaryDirectory(prefix="formation-kvm-") as name:
        scratch = Path(name).resolve()
        host = trio.run(partial(examine_hypervisor, "qemu", accelerator="auto", data_dir=scratch))
        is_direct = options.where == "here" if options.where else host.accelerator == "kvm"
        report(f"running {'on this host' if is_direct else 'inside an emulated machine'} (here: {host.why})")
        tree = None if is_direct else outer.prepare(CACHE)
        build_image(scratch / IMAGE_FILE)
        for suite in (suite for suite in options.suites or SUITES if suite not in results):
            out = (options.out or scratch).resolve() / suite
            out.mkdir(parents=True, exist_ok=True)
            shutil.copy(scratch / IMAGE_FILE, out)
            command = (sys.executable, "-m", "tests.kvm.run", suite, f"--out={out}", f"--accelerator={options.accelerator}")
            if tree is None:
                results[suite] = verdict(partial(_run_here, command))
            else:
                export_cache(out / CACHE_FOLDER)
                results[suite] = verdict(partial(_run_inside, tree, (*command, "--slow"), out, cloud_hypervisor))
                shutil.rmtree(out / CACHE_FOLDER)
            (out / IMAGE_FILE).unlink()
            if results[suite] != "passed":
                print_logs(out)
    report("\n" + "\n".join(f"{suite:<17}{results[suite]}" for suite in SUITES if suite in results))
    return 1 if any(result.startswith("FAILED") for result in results.values()) else 0


def verdict(run_suite: Callable[..., int]) -> str:
    """Run a suite, and once more if the emulated machine fails. `run_suite` takes further flags for `tests.kvm.run`."""
    for attempt in range(1, ATTEMPT_COUNT_MAX + 1):
        try:
            status = run_suite()
        except outer.OuterFailed as exc:
            report(f"attempt {attempt} of {ATTEMPT_COUNT_MAX}: {exc}")
        else:
            return "FAILED" + _EVIDENCE.get(status, "") if status else "passed"
    try:
        status = run_suite("--only-control")
    except outer.OuterFailed as exc:
        report(f"control: {exc}")
        status = CONTROL_FAILED_STATUS
    return "FAILED: the emulated machine did not finish" + _EVIDENCE.get(status, "")


def follow_suite(run: Callable[..., int]) -> int:
    """Return the status of `run(report=…)`. A machine that fails during the control has failed it, and gets no retry."""
    lines: list[str] = []

    def record(line: str) -> None:
        lines.append(line)
        report(line)

    try:
        return run(report=record)
    except outer.OuterFailed as exc:
        if CONTROL_BEGINS not in lines:
            raise
        report(f"control: {exc}")
        return CONTROL_FAILED_STATUS


def _run_here(command: tuple[str, ...]) -> int:
    # In its own session, the suite gets exactly one signal, and can remove its nodes and guests undisturbed.
    suite = subprocess.Popen(command, cwd=outer.ROOT, start_new_session=True)
    try:
        return suite.wait(SUITE_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        report(f"the suite did not finish within {SUITE_TIMEOUT_S:.0f} s")
        return 1
    finally:
        suite.terminate()
        suite.wait()


def _run_inside(tree: Path, command: tuple[str, ...], out: Path, cloud_hypervisor: Path | None, *flags: str) -> int:
    env = {"PATH": _PATH, "HOME": "/root", "LC_ALL": "C.UTF-8"}
    if cloud_hypervisor:
        env[CLOUD_HYPERVISOR_ENV] = str(cloud_hypervisor)
    readable = [cloud_hypervisor.parent] if cloud_hypervisor else []
    if (log := out / "outer.log").exists():
        # It may say why the previous machine failed.
        log.rename(out / f"outer-{len(list(out.glob('outer*.log')))}.log")
    run = partial(outer.run_inside, tree, (*command, *flags), env=env, readable=readable, writable=out)
    return follow_suite(partial(run, timeout_s=SUITE_TIMEOUT_S))


def build_image(file: Path, *flags: str) -> None:
    """Build on this host, which is faster than the emulated machine and has a network."""
    with local_network(ONE_VOTER, node_settings=('hypervisor = "none"', 'mesh = "off"')) as cluster:
        formation = Commands(cluster)
        formation("image", "build", str(Path(__file__).with_name("guest")), *flags, timeout_s=900)
        formation("image", "export", "witness", str(file))


def print_logs(out: Path) -> None:
    for path in sorted(out.glob("*.log")):
        lines = path.read_text(errors="replace").splitlines()
        for line in (line for line in lines if "vm.guest_reset" in line):
            report(f"--- a reset in {path.name}\n{line}")
        report("\n".join((f"--- the end of {path.name}", *(line[:300] for line in lines[-15:]))))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./bootstrap kvm", description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"{', '.join(SUITES)}; default: all that can run")
    parser.add_argument("--where", choices=("here", "emulated"), help="default: here if KVM works")
    parser.add_argument("--accelerator", choices=("kvm", "tcg"), default="kvm", help="with tcg, the checks for KVM must fail")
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
