"""What can be checked and shown; each session runs in the environment that `bootstrap` made.

nox -s lint types imports tests sim interop e2e scenarios deb     what `./bootstrap test` runs
nox -s demo -- --keep                       the main job, on this machine
nox -s bench                                figures
nox -s deb                                  the Debian package in dist/, tried in a clean Debian
nox -s fuzz -- 600                          decoders, a replica and the state under hostile bytes, so many seconds each
nox -s chaos -- --duration 2h --seed 7      real nodes and VMs under faults, and a verdict
nox -s audit                                dependencies, secrets, bill of materials
nox -s lock                                 after a change of dependencies in pyproject.toml
"""

from __future__ import annotations

import os
import shutil

import nox

nox.options.default_venv_backend = "none"
nox.options.sessions = ["lint", "types", "imports", "tests", "sim", "interop", "e2e", "scenarios", "deb"]
nox.options.error_on_missing_interpreters = False
# Two guests at once are what two cores emulate without missing their boot deadline.
WORKERS = str(min(2, os.cpu_count() or 1))
SOURCES = ("formation", "tests", "bench", "noxfile.py")
# Ctrl-C goes to the demo as well; it needs time to end its nodes and guests.
CLEAN_UP_S = 40.0


@nox.session
def lint(session: nox.Session) -> None:
    """Style and form."""
    session.run("ruff", "check", *SOURCES)
    session.run("ruff", "format", "--check", *SOURCES)


@nox.session
def types(session: nox.Session) -> None:
    """Types, strictly."""
    session.run("mypy")


@nox.session
def imports(session: nox.Session) -> None:
    """The floors of the house, and that each contract can fail."""
    session.run("lint-imports")
    session.run("pytest", "-q", "tests/contracts", *session.posargs)


@nox.session
def tests(session: nox.Session) -> None:
    """Unit, property and wire tests; those with real guests too."""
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
    """Whole clusters in one process, by seed; `-- --first-seed N --seeds M` runs any others (see tests/sim/__main__.py)."""
    if any(option in session.posargs for option in ("--first-seed", "--seeds", "--seed", "--scenario")):
        session.run("python", "-m", "tests.sim", "--workers", WORKERS, *session.posargs)
    else:
        session.run("pytest", "-q", "-n", WORKERS, "tests/sim", *session.posargs)


@nox.session
def interop(session: nox.Session) -> None:
    """With a peer in JavaScript, where there is Node.js."""
    session.run("pytest", "-q", "tests/interop", *session.posargs)


@nox.session
def e2e(session: nox.Session) -> None:
    """Real node processes and real guests; they wait more than they work, so two files at a time."""
    session.run("pytest", "-q", "-n", WORKERS, "--dist", "loadfile", "--durations=15", "tests/e2e", *session.posargs)


@nox.session
def chaos(session: nox.Session) -> None:
    """Real nodes and VMs under faults, for ten minutes unless `-- --duration` says otherwise; see docs/chaos.md."""
    session.run("python", "-m", "tests.chaos", *session.posargs)


# Of each target, when nobody says otherwise: new coverage comes seldom after it.
FUZZ_S = "60"
FUZZ_TARGETS = ("decoders", "documents", "files", "servers", "wires", "replica", "fold", "agent")


@nox.session(venv_backend="venv")
def fuzz(session: nox.Session) -> None:
    """Coverage-guided: every decoder of hostile bytes, a whole replica, its state; in an environment of its own, for atheris.

    Arguments: how many seconds each target goes on, and which if not all. What they find stays in the session's folder.
    """
    session.install("--quiet", "--require-hashes", "--requirement", "requirements.lock")
    session.install("--quiet", "--editable", ".[fuzz]")
    limit = f"-max_total_time={session.posargs[0] if session.posargs else FUZZ_S}"
    for target in session.posargs[1:] or FUZZ_TARGETS:
        if target == "agent" and not shutil.which("clang"):
            session.warn("NOT FUZZED: the guest's agent, which needs clang and libclang-rt-dev")
            continue
        corpus = session.create_tmp() + f"/{target}"
        os.makedirs(corpus, exist_ok=True)
        # A minute for one input is a hang; libFuzzer itself would wait for twenty.
        session.run(
            "python",
            "-m",
            *(("tests.fuzz.agent",) if target == "agent" else ("tests.fuzz.coverage_guided", target)),
            limit,
            "-timeout=60",
            "-max_len=16384",
            f"-artifact_prefix={corpus}/",
            corpus,
        )


@nox.session
def demo(session: nox.Session) -> None:
    """The main job on this machine."""
    session.run("formation", "demo", *session.posargs, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


@nox.session
def bench(session: nox.Session) -> None:
    """The README's figures anew; with arguments, `python -m bench`. See bench/README.md."""
    words = [word for word in session.posargs if word != "--"] or ["run", "headline", "--publish"]
    session.run("python", "-m", "bench", *words, interrupt_timeout=CLEAN_UP_S, terminate_timeout=CLEAN_UP_S)


@nox.session
def scenarios(session: nox.Session) -> None:
    """The harness of the figures, and each of its scenarios in a tiny size."""
    session.run("pytest", "-q", "-n", WORKERS, "--durations=5", "tests/bench", *session.posargs)


@nox.session
def deb(session: nox.Session) -> None:
    """The Debian package, installed and run in a clean Debian under systemd, and as a container."""
    os.makedirs("dist", exist_ok=True)
    session.run("python", "-m", "formation.packaging.deb", "dist")
    session.run("pytest", "-q", "tests/packaging", *session.posargs)


@nox.session(venv_backend="venv")
def lock(session: nox.Session) -> None:
    """Bring requirements.lock in line with pyproject.toml; versions that it has stay where they can.

    `-- --upgrade-package NAME` moves one on, `-- --upgrade` all.
    """
    session.install("--quiet", "uv==0.13.8")
    target = ("--extra=dev", "--python-version=3.11", "--python-platform=linux")
    form = ("--generate-hashes", "--no-annotate", "--custom-compile-command=nox -s lock", "--output-file=requirements.lock")
    session.run("uv", "pip", "compile", "--quiet", "pyproject.toml", *target, *form, *session.posargs)


@nox.session(venv_backend="venv")
def audit(session: nox.Session) -> None:
    """Known vulnerabilities of dependencies, secrets in the repository, and dist/sbom.cdx.json; fails where it cannot tell."""
    session.install("--quiet", "pip-audit==2.10.1", "detect-secrets==1.5.0")
    session.run("python", "-m", "tests.security.audit")
