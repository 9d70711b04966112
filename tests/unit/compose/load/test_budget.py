"""A small project cannot cost much memory or time, whichever step multiplies it."""

from __future__ import annotations

import random
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from formation.compose.app import load_app
from tests.runner.tiers import sweep

MEMORY_MAX_BYTES = 512 << 20
# Several times what the most expensive case takes. Without the budget, each takes minutes or gigabytes.
CPU_S_MAX = 20
LOADER = """
import sys
from pathlib import Path
from formation.compose.app import load_app
from formation.compose.load.model import ComposeError
try:
    load_app(directory=Path.cwd(), name="a", environ={})
except ComposeError as error:
    print(error.findings[-1].message)
"""


def times(text: str, count: int) -> str:
    """Return the items of a flow collection. `#` is an item's number."""
    return ",".join(text.replace("#", str(number)) for number in range(count))


def doubled(text: str, count: int) -> str:
    return f"A='{text}'\n" + "A=$A$A\n" * count


def aliases(leaf: str, depth: int) -> str:
    return f"x-0: &a0 {leaf}\n" + "".join(f"x-{n + 1}: &a{n + 1} [{times(f'*a{n}', 10)}]\n" for n in range(depth))


def services(keys: str, count: int = 1, rest: str = "") -> str:
    copies = "".join(f", s{number}: *s" for number in range(1, count))
    return f"services: {{s0: &s {{image: a, {keys}}}{copies}}}\n{rest}"


LARGE = "too large"
CASES: dict[str, tuple[str, dict[str, str]]] = {
    "aliased variable": (LARGE, {"compose.yaml": aliases('"a$A"', 4) + services(""), ".env": doubled("x" * 8, 15)}),
    "aliases": (LARGE, {"compose.yaml": aliases("x", 12) + services("")}),
    "aliased name": (LARGE, {"compose.yaml": aliases("x", 12) + "name: *a12"}),
    "unset variables": (LARGE, {"compose.yaml": aliases("$a" * 500, 4) + services("")}),
    "port ranges": (LARGE, {"compose.yaml": services(f"ports: [{times('1-20000', 200)}]")}),
    "exposed ranges": (LARGE, {"compose.yaml": services(f"network_mode: host, expose: [{times('#1-20000', 200)}]", 9)}),
    "host ports": ("can publish 64", {"compose.yaml": services(f"""ports: [{times('"1#:80"', 1500)}]""", 4)}),
    "includes": (LARGE, {"compose.yaml": f"include: [{times('b', 200)}]", "b": aliases("x", 5) + services("")}),
    "nested includes": (
        "files are included",
        {"compose.yaml": "include: [f0]", "f30": "{}"} | {f"f{n}": f"include: [f{n + 1}, f{n + 1}]" for n in range(30)},
    ),
    "documents": (LARGE, {"compose.yaml": aliases("x", 4) + services("") + "---\n{}\n" * 2000}),
    "extends": (LARGE, {"compose.yaml": f"services: {{a: {{ports: [1-20000]}}, {times('s#: {extends: a}', 300)}}}"}),
    "env files": (LARGE, {"compose.yaml": services(f"label_file: [{times('e', 99)}]", 60), "e": doubled("x", 18)}),
    "named variables": (LARGE, {"compose.yaml": services("environment: [A]", 60), ".env": doubled("x", 19)}),
    "words": (LARGE, {"compose.yaml": services("command: $A", 9), ".env": doubled("x ", 18)}),
    "joined words": (LARGE, {"compose.yaml": services("command: $A", 9), ".env": doubled('x""', 17)}),
    "open substitutions": ("not closed", {"compose.yaml": services("command: $A"), ".env": doubled("$(", 18)}),
    "durations": ("must be a duration", {"compose.yaml": services("stop_grace_period: $A", 9), ".env": doubled("1s", 18)}),
    "addresses": (LARGE, {"compose.yaml": services(f"extra_hosts: [{times('a=$A', 99)}]"), ".env": doubled("a,", 14)}),
    "secrets": (
        LARGE,
        {
            "compose.yaml": services(f"secrets: [{times('{source: a, target: #}', 30)}]", 60, "secrets: {a: {environment: A}}"),
            ".env": doubled("x", 19),
        },
    ),
    "unknown keys": ("unknown key", {"compose.yaml": services(times("imag#: 1", 150), 400)}),
    "services": ("more than 512 services", {"compose.yaml": services("", 2000)}),
    "mounts": ("items of volumes", {"compose.yaml": services(f"""volumes: [{times('"./#:/#"', 200)}]""", 60)}),
    "links": ("items of links", {"compose.yaml": services(f"""links: [{times('"s0:a#"', 200)}]""", 60)}),
    "replicas": ("replicas", {"compose.yaml": services("scale: 99999999999")}),
}


def load_within_limits(directory: Path, files: dict[str, str]) -> str:
    """Return the last error, or nothing if the project is valid."""

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_MAX_BYTES, MEMORY_MAX_BYTES))
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))

    for name, text in files.items():
        (directory / name).write_text(text)
    command = (sys.executable, "-c", LOADER)
    done = subprocess.run(command, cwd=directory, preexec_fn=limit, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", sweep(CASES))
def test_a_multiplied_input_is_rejected_with_its_cause(tmp_path: Path, name: str) -> None:
    cause, files = CASES[name]
    assert cause in load_within_limits(tmp_path, files)


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("seed", range(12))
def test_any_combination_of_multipliers_stays_within_the_limits(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    keys = [
        *("command: $A", "environment: [A]", "env_file: .env", "x-a: *a3", "healthcheck: {test: $A}", "hostname: $A"),
        *(f"ports: [1-{rng.choice((60, 2000))}]", f"tmpfs: [{times('/#$A', 9)}]", f"networks: [{times('n#', 9)}]"),
        *(f"volumes: [{times('/#', 9)}]", f"cap_add: [{times('#$A', 9)}]", f"sysctls: [{times('a#=$A', 9)}]"),
    ]
    inner = services(",".join(rng.sample(keys, 4)), rng.choice((1, 8, 60)), f"networks: {{{times('n#: {}', 9)}}}")
    files = {
        "compose.yaml": f"include: [{times('b', rng.choice((1, 5, 50)))}]\n" + "---\n{}\n" * rng.choice((0, 50)),
        "b": aliases(rng.choice(("x", "$A", "$B")), 3) + inner,
        ".env": doubled(rng.choice(("x", "x ", "/x", "x.", "$", "-p")), rng.randrange(16)),
    }
    load_within_limits(tmp_path, files)


@pytest.mark.slow
def test_a_large_real_project_is_within_the_budget(tmp_path: Path) -> None:
    """Sixty services from twenty files share 150 variables, and an override removes a media server's 10,000 ports."""
    keys = f"image: a, env_file: .env, environment: {{{times('V#: $E#', 50)}}}"
    for number in range(20):
        (tmp_path / f"f{number}").write_text(f"x-a: &a {{{keys}}}\nservices: {{{times(f's{number}-#: *a', 3)}}}")
    (tmp_path / ".env").write_text("".join(f"E{number}=value\n" for number in range(150)))
    media = "services: {media: {image: a, ports: [10000-20000:10000-20000/udp]}}"
    (tmp_path / "compose.yaml").write_text(f"include: [{times('f#', 20)}]\n{media}")
    (tmp_path / "compose.override.yaml").write_text("services: {media: {ports: !reset []}}")
    assert len(load_app(directory=tmp_path, name="a", environ={}).services) == 61
