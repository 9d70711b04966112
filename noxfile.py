"""Checks, tests and demos. Sessions run in the environment that `bootstrap` creates.

nox -s quick                                what `./bootstrap test` runs
nox -s full                                 what `./bootstrap test --full` and CI run
nox -s deep -- [PART]                       what `./bootstrap test --deep [PART]` runs
nox -s lint types imports tests sim interop e2e scenarios deb     the checks and tests of all tiers, by directory
nox -s demo -- --keep                       run a local cluster with real VMs
nox -s bench                                run the benchmarks
nox -s deb                                  build the Debian package into dist/ and test it in a clean Debian
nox -s fuzz -- 600                          fuzz the decoders, a replica and the state machine for 600 s each
nox -s chaos -- --duration 2h --seed 7      inject faults into real nodes and VMs
nox -s debian13 -- COMMAND                  run a command on this checkout in a clean Debian 13
nox -s kvm                                  run VMs on KVM with each hypervisor, if need be inside an emulated machine
nox -s arm64                                run a node in an emulated Raspberry Pi, beside nodes of this machine
nox -s qualify -- --for 110m                build the wheel and the package from one commit, and run every test on them
nox -s audit                                audit dependencies, scan for secrets, write a bill of materials
nox -s lock                                 update requirements.lock after changing pyproject.toml
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import nox

nox.options.default_venv_backend = "none"
nox.options.sessions = ["full"]
nox.options.error_on_missing_interpreters = False
# Two cores can emulate two guests at once without missing the boot deadline.
WORKERS = str(min(2, os.cpu_count() or 1))
# A tier has two more: one for tests that mostly wait, and one at low priority. See tests/runner/schedule.py.
TIER_WORKERS = str(int(WORKERS) + 2)
LINT_COMMANDS = (("ruff", "check", "--output-format=concise", "."), ("ruff", "format", "--check", "."))
STATIC_CHECKS = (*LINT_COMMANDS, ("lint-imports",), ("mypy",))
# pytest would otherwise look for its settings beside any argument that exists as a path, such as the file of `--costs`.
TIER_OPTIONS = ("-q", "--durations=60", "--continue-on-collection-errors", "--config-file=pyproject.toml")
# The demo also receives Ctrl-C, and needs time to stop its nodes and guests.
CLEAN_UP_S = 40.0
# Without cached bytecode, each pytest worker spends 20 s on rewriting assertions, and test processes recompile their modules.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# A failed check repeats this many of its lines at the end of the log.
CHECK_LINE_COUNT = 2
UV = "uv==0.14.1"


@nox.session
def quick(session: nox.Session) -> None:
    """Run static checks and the quick tests. Arguments go to pytest."""
    _check_and_test(session, "quick")


@nox.session
def full(session: nox.Session) -> None:
    """Run static checks and all tests but the deep ones. Arguments go to pytest."""
    _check_and_test(session, "full")


@nox.session
def deep(session: nox.Session) -> None:
    """Run the deep tier, or the part that the first argument names. Further arguments go to pytest."""
    has_part = session.posargs and session.posargs[0].isalpha()
    _run_tier(session, "deep", *(["--part"] if has_part else []))


def _check_and_test(session: nox.Session, tier: str) -> None:
    """Run the static checks beside the tests, and fail only after both have finished."""
    with ThreadPoolExecutor(1) as pool:
        results = pool.map(_check, STATIC_CHECKS)
        try:
            _run_tier(session, tier)
        finally:
            if failures := "\n".join(filter(None, results)):
                session.error(f"static checks failed (their whole output is above):\n{failures}")


def _check(command: tuple[str, ...]) -> str:
    """Run a static check. Return a summary of its failure, or "" if it passes."""
    result, name = _capture(command), " ".join(command)
    sys.stderr.write(f"{name}: FAILED\n{result.stdout}" if result.returncode else f"{name}: passed\n")
    lines = [line for line in result.stdout.splitlines() if re.search(r"\.py\b|BROKEN", line)] or result.stdout.splitlines()
    return "\n  ".join((f"FAILED {name}", *lines[:CHECK_LINE_COUNT])) if result.returncode else ""


def _run_tier(session: nox.Session, tier: str, *arguments: str) -> None:
    # One collection fills the bytecode cache for all workers. The test run reports any error in it.
    _capture(("pytest", "--collect-only"))
    options = (f"--tier={tier}", "-n", TIER_WORKERS, *TIER_OPTIONS)
    # The order of a set of strings depends on the hash seed.
    env = {"PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED", "0")}
    session.run("pytest", *options, *arguments, *session.posargs, env=env, interrupt_timeout=CLEAN_UP_S)


def _capture(command: tuple[str, ...]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)


@nox.session
def lint(session: nox.Session) -> None:
    """Check style and formatting."""
    for command in LINT_COMMANDS:
        session.run(*command)


@nox.session
def types(session: nox.Session) -> None:
    """Type-check the source, excluding tests, in strict mode."""
    session.run("mypy")


@nox.session
def imports(session: nox.Session) -> None:
    """Check the import layers, and test that each contract can fail."""
    session.run("lint-imports")
    session.run("pytest", "-q", "tests/contracts", *session.posargs)


@nox.session
def tests(session: nox.Session) -> None:
    """Run unit, property and wire tests, including those with real guests."""
    session.run(
        "pytest",
        "-q",
        "-n",
        WORKERS,
        "tests",
        "--ignore=tests/bench",
        "--ignore=tests/e2e",
        "--ignore=tests/interop",
        "--ignore=tests/sim",
        "--ignore=tests/contracts",
        "--ignore=tests/packaging",
        *session.posargs,
    )


@nox.session
def sim(session: nox.Session) -> None:
    """Simulate whole clusters in one process. `-- --first-seed N --seeds M` selects other seeds."""
    if any(option in session.posargs for option in ("--first-seed", "--seeds", "--seed", "--scenario")):
        session.run("python", "-m", "tests.sim", "--workers", WORKERS, *session.posargs)
    else:
        session.run("pytest", "-q", "-n", WORKERS, "tests/sim", *session.posargs)


@nox.session
def interop(session: nox.Session) -> None:
    """Test interoperability with js-libp2p. Needs Node.js."""
    session.run("pytest", "-q", "tests/interop", *session.posargs)


@nox.session
def e2e(session: nox.Session) -> None:
    """Run end-to-end tests with real nodes and guests. They mostly wait, so two files run at a time."""
    session.run("pytest", "-q", "-n", WORKERS, "--dist", "loadfile", "--durations=15", "tests/e2e", *session.posargs)


@nox.session
def chaos(session: nox.Session) -> None:
    """Inject faults into real nodes and VMs for ten minutes, or for `-- --duration`. See docs/internals/chaos.md."""
    session.run("python", "-m", "tests.chaos", *session.posargs)


@nox.session
def debian13(session: nox.Session) -> None:
    """Run a command, or a shell, on this checkout in a clean Debian 13. Needs root."""
    session.run(
        "python", "-m", "tests.debian_root", *session.posargs, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S
    )


@nox.session
def kvm(session: nox.Session) -> None:
    """Run VMs on KVM with each hypervisor. A host without KVM uses an emulated machine that has it."""
    session.run("python", "-m", "tests.kvm", *session.posargs, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


@nox.session
def arm64(session: nox.Session) -> None:
    """Run a node in an emulated Raspberry Pi, in a cluster with nodes of this machine. See docs/reference/install.md."""
    session.run("python", "-m", "tests.arm64", *session.posargs, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


@nox.session
def qualify(session: nox.Session) -> None:
    """Build the wheel and the Debian package from one commit, and run every test on them. See docs/internals/qualify.md."""
    session.run("python", "-m", "tests.qualify", *session.posargs, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


# Default time per target. New coverage is rare after this.
FUZZ_S = "60"
FUZZ_TARGETS = ("decoders", "documents", "files", "servers", "wires", "replica", "fold", "agent", "dns_answers")


@nox.session(venv_backend="venv")
def fuzz(session: nox.Session) -> None:
    """Run coverage-guided fuzzing, in a separate environment that has atheris.

    Arguments: seconds per target, then the targets (default: all). Findings are kept in the session's directory.
    """
    session.install("--quiet", "--no-deps", "--require-hashes", "--requirement", "requirements.lock")
    extra = nox.project.load_toml("pyproject.toml")["project"]["optional-dependencies"]["fuzz"]
    session.install("--quiet", "--no-deps", "--editable", ".", *extra)
    limit = f"-max_total_time={session.posargs[0] if session.posargs else FUZZ_S}"
    for target in session.posargs[1:] or FUZZ_TARGETS:
        is_in_guest = target in ("agent", "dns_answers")
        if is_in_guest and not shutil.which("clang"):
            session.warn("NOT FUZZED: the guest agent, which needs clang and libclang-rt-dev")
            continue
        corpus = session.create_tmp() + f"/{target}"
        os.makedirs(corpus, exist_ok=True)
        # Treat one minute on a single input as a hang; libFuzzer's default is twenty.
        session.run(
            "python",
            "-m",
            "tests.fuzz.agent" if is_in_guest else "tests.fuzz.coverage_guided",
            target,
            limit,
            "-timeout=60",
            "-max_len=16384",
            f"-artifact_prefix={corpus}/",
            corpus,
        )


@nox.session
def demo(session: nox.Session) -> None:
    """Run a local cluster with real VMs."""
    # `formation` would run the installed version, if this checkout has installed a node.
    command = ("python", "-m", "formation", "demo")
    session.run(*command, *session.posargs, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


@nox.session
def bench(session: nox.Session) -> None:
    """Measure and publish the headline figures, or pass arguments to `python -m bench`. See bench/README.md."""
    words = [word for word in session.posargs if word != "--"] or ["run", "headline", "--publish"]
    session.run("python", "-m", "bench", *words, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


@nox.session
def scenarios(session: nox.Session) -> None:
    """Test the benchmark harness, and run each scenario at a tiny size."""
    session.run("pytest", "-q", "-n", WORKERS, "--durations=5", "tests/bench", *session.posargs)


@nox.session
def deb(session: nox.Session) -> None:
    """Build the Debian package, and test it under systemd in a clean Debian and in a container."""
    os.makedirs("dist", exist_ok=True)
    session.run("python", "-m", "formation.packaging.deb", "dist")
    session.run("pytest", "-q", "tests/packaging", *session.posargs, env={"FORMATION_TEST_DIST": "dist"})


@nox.session(venv_backend="venv")
def lock(session: nox.Session) -> None:
    """Update requirements.lock from pyproject.toml, keeping pinned versions where possible.

    `-- --upgrade-package NAME` upgrades one package, and `-- --upgrade` all.
    """
    session.install("--quiet", UV)
    target = ("--extra=dev", "--python-version=3.11", "--universal")
    form = ("--generate-hashes", "--no-annotate", "--custom-compile-command=nox -s lock", "--output-file=requirements.lock")
    session.run("uv", "pip", "compile", "--quiet", "pyproject.toml", *target, *form, *session.posargs)


@nox.session(venv_backend="venv")
def audit(session: nox.Session) -> None:
    """Check for vulnerable dependencies and committed secrets, and write dist/sbom.cdx.json. Fails if a check cannot run."""
    session.install("--quiet", "pip-audit==2.10.1", "detect-secrets==1.5.0")
    session.run("python", "-m", "tests.security.audit")
