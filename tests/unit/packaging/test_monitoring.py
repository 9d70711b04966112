"""The Grafana dashboard and the alerts use only metrics and labels that nodes export."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.unit.node.observability.families import FAMILIES

DIRECTORY = Path(__file__).parents[3] / "formation" / "packaging"
SERIES = re.compile(r"\b((?:formation|process)_[a-z_]+)(?:\{([^}]*)\})?")
LABEL = re.compile(r"([a-z_]+)\s*[=!]~?\s*\"")
# Prometheus adds these labels to every scraped series.
GIVEN = {"instance", "job"}


def alerts() -> list[str]:
    return re.findall(r"^\s+expr: (.+)$", (DIRECTORY / "alerts.yaml").read_text(), re.MULTILINE)


def panels() -> list[str]:
    board = json.loads((DIRECTORY / "grafana.json").read_text())
    return [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]


def unknown(expression: str) -> list[str]:
    """Return the metrics and labels in an expression that no node exports."""
    known = {family.name: set(family.labels) for family in FAMILIES}
    known |= {f"{family.name}_bucket": {*family.labels, "le"} for family in FAMILIES if family.kind == "histogram"}
    found = []
    for name, labels in SERIES.findall(expression):
        if name not in known:
            found.append(name)
        else:
            found += [f"{name}: {label}" for label in LABEL.findall(labels) if label not in known[name] | GIVEN]
    return found


@pytest.mark.parametrize("read", [alerts, panels])
def test_each_metric_exists(read: object) -> None:
    assert callable(read)
    expressions = read()
    assert len(expressions) > 5
    # Prometheus generates `up` itself.
    assert all(SERIES.search(expression) or expression.startswith("up{") for expression in expressions)
    assert {expression: found for expression in expressions if (found := unknown(expression))} == {}


def test_the_check_can_fail() -> None:
    assert unknown('rate(formation_gone_total[5m]) + formation_peers{state="x", color="red"}') == [
        "formation_gone_total",
        "formation_peers: color",
    ]
