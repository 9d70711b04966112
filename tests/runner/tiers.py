"""A pytest plugin that adds `--tier quick`, `--tier full` and `--tier deep [--part PART]`.

A test with the marker `deep(PART)` is in that part of the deep tier, and every other test is in the full tier. The quick tier
is the full tier without the directories and markers below, except for tests marked `quick`. A quick test may need only the
packages that `./bootstrap demo` installs.
"""

from __future__ import annotations

import pytest

FULL_ONLY_DIRECTORIES = ("tests/bench/", "tests/e2e/", "tests/interop/", "tests/packaging/", "tests/web/")
FULL_ONLY_MARKERS = frozenset({"processes", "slow", "vm"})
TIERS = ("quick", "full", "deep")
DEEP_PARTS = (
    "seeds",
    "faults",
    "apps",
    "backups",
    "guests",
    "vms",
    "clusters",
    "releases",
    "upgrade",
    "network",
    "homes",
    "guide",
    "bench",
    "packaging",
    "qemu",
    "arm64",
    "docker",
    "dashboard",
    "homelab",
    "reference",
    "lan",
    "modules",
    "host",
    "selftest",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run one tier of tests; see docs/internals/contributing.md")
    parser.addoption("--part", choices=DEEP_PARTS, help="run only this part of the deep tier")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if wanted := config.getoption("part") or config.getoption("tier"):
        config.hook.pytest_deselected(items=[item for item in items if wanted not in tiers_of(item)])
        items[:] = [item for item in items if wanted in tiers_of(item)]


def tiers_of(item: pytest.Item) -> tuple[str, ...]:
    """The tiers that run a test, and its part if it is in the deep tier."""
    if deep := item.get_closest_marker("deep"):
        if len(deep.args) != 1 or deep.args[0] not in DEEP_PARTS:
            raise pytest.UsageError(f"{item.nodeid}: the marker `deep` needs one of these parts: {', '.join(DEEP_PARTS)}")
        return "deep", deep.args[0]
    markers = {marker.name for marker in item.iter_markers()}
    is_full_only = item.nodeid.startswith(FULL_ONLY_DIRECTORIES) or markers & FULL_ONLY_MARKERS
    return ("full",) if is_full_only and "quick" not in markers else ("full", "quick")


def sweep(values, part="seeds", *, full=None):
    """Arguments for `parametrize`. Those in `full`, by default the first, are in the full tier, and the others in `part`."""
    values = list(values)
    full = values[:1] if full is None else full
    assert all(value in values for value in full)
    return [pytest.param(value, marks=() if value in full else pytest.mark.deep(part)) for value in values]
