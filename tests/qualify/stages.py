"""The stages of a qualification, in their order. The expected durations are for two 2 GHz cores without KVM."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from formation.core.errors import HostError
from formation.vmm.hypervisor.detect import find_cloud_hypervisor
from noxfile import STATIC_CHECKS, TIER_OPTIONS, TIER_WORKERS
from tests.arm64.__main__ import SUITES as ARM64_SUITES
from tests.kvm.__main__ import SUITES as KVM_SUITES
from tests.qualify.runner import OUT, Piece
from tests.runner.tiers import DEEP_PARTS
from tests.sim.nodes import plan

MINUTE_S = 60
# The steps of these parts time out if two homes run at once. Part -> its expected duration.
SERIAL_PARTS = {"reference": 150 * MINUTE_S}
SEED_COUNT, BATCH_SEED_COUNT = 2000, 50
FIRST_SEEDS = (0, *sorted(value for name, value in vars(plan).items() if name.startswith("FIRST_") and name.endswith("_SEED")))
"""Each range of seeds has other features."""
FRESH_OFFSETS = range(9_000_000, 9_999_000)
"""No test sweeps this part of a range."""
CHAOS_MINUTES = 90
_FAILED_STEP = r"^(\S+ +\S.*?) *FAILED +\d+ s"


def stages_of(digest: str, *, wheel: Path) -> dict[str, list[Piece]]:
    """The digest of the code draws all seeds: they are new for each change, and no second attempt gets easier ones."""
    seed = int(digest, 16) % (1 << 31)
    selftest = _module("tests.qualify.installed", str(wheel), "selftest")
    chaos = _module("tests.chaos", f"--duration={CHAOS_MINUTES}m", f"--seed={seed}", f"--out={OUT}")
    year = _module("tests.e2e.homelab.year", "--seed", str(seed), "--out", OUT)
    # The package is built for this host's Python, so the tests in Debian 13 build their own.
    debian13 = _module("tests.debian_root", "sh", "-c", './bootstrap setup && exec "$@"', "sh", *_pytest("full"))
    return {
        "static": [Piece(name=" ".join(check), command=check, expected_s=180, is_in_source=True) for check in STATIC_CHECKS],
        "selftest": [Piece(name="selftest", command=selftest, expected_s=6 * MINUTE_S)],
        "full": [Piece(name="tests", command=_with_package(_pytest("full")), expected_s=40 * MINUTE_S, is_pytest=True)],
        **{f"deep-{part}": [_deep_part(part)] for part in DEEP_PARTS},
        "year": [Piece(name=f"seed {seed}", command=year, expected_s=95 * MINUTE_S, needs_idle_cores=True)],
        "chaos": [
            Piece(
                name=f"seed {seed}",
                command=chaos,
                expected_s=(CHAOS_MINUTES + 5) * MINUTE_S,
                needs_idle_cores=True,
                # The malicious voter has really lied.
                proof=r"; lies: [1-9]",
            )
        ],
        "kvm": [_kvm_suite(suite) for suite in KVM_SUITES],
        "arm64": [_suite("tests.arm64", suite) for suite in ARM64_SUITES],
        "debian13": [Piece(name="tests", command=debian13, expected_s=50 * MINUTE_S, is_pytest=True)],
        "seeds": [_batch(seeds) for seeds in fresh_seeds(seed)],
    }


def fresh_seeds(draw: int) -> Iterator[range]:
    count = -(-SEED_COUNT // len(FIRST_SEEDS))
    for first in FIRST_SEEDS:
        seeds = range(start := first + FRESH_OFFSETS[draw % len(FRESH_OFFSETS)], start + count)
        yield from (seeds[index : index + BATCH_SEED_COUNT] for index in range(0, count, BATCH_SEED_COUNT))


def _batch(seeds: range) -> Piece:
    options = (f"--first-seed={seeds[0]}", f"--seeds={len(seeds)}", f"--jobs={os.cpu_count()}", "--keep-going")
    return Piece(
        name=f"seeds {seeds[0]} to {seeds[-1]}",
        command=_module("tests.sim.nodes", *options),
        expected_s=4 * len(seeds),
        passed_count=len(seeds),
        failure=r"^(seed \d+):",
        proof=rf"^{len(seeds)} seeds, ",
    )


def _deep_part(part: str) -> Piece:
    is_serial = part in SERIAL_PARTS
    return Piece(
        name="tests",
        command=_with_package(_pytest("deep", f"--part={part}", workers="1" if is_serial else TIER_WORKERS)),
        expected_s=SERIAL_PARTS.get(part, 20 * MINUTE_S),
        is_pytest=True,
        needs_idle_cores=is_serial,
    )


def _kvm_suite(suite: str) -> Piece:
    # The driver's tests run in a pytest of their own, which may skip them.
    proof = r"^\d+ passed(?!.*skipped)" if suite == "driver" else ""
    return _suite("tests.kvm", suite, proof=proof, lacks=str if suite == "qemu" else _why_no_cloud_hypervisor)


def _why_no_cloud_hypervisor() -> str:
    try:
        find_cloud_hypervisor()
    except HostError as error:
        return f"{error.message}; {error.hint}"
    return ""


def _suite(module: str, suite: str, **fields) -> Piece:
    command = _module(module, suite, f"--out={OUT}")
    return Piece(name=suite, command=command, expected_s=30 * MINUTE_S, needs_idle_cores=True, failure=_FAILED_STEP, **fields)


def _pytest(tier: str, *options: str, workers: str = TIER_WORKERS) -> tuple[str, ...]:
    return ("env", "PYTHONHASHSEED=0", "pytest", f"--tier={tier}", *options, "-n", workers, *TIER_OPTIONS)


def _with_package(command: tuple[str, ...]) -> tuple[str, ...]:
    return ("env", "FORMATION_TEST_DIST=dist", *command)


def _module(name: str, *arguments: str) -> tuple[str, ...]:
    return ("python", "-m", name, *arguments)
