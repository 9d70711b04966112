"""Scenario files: each names a driver, gives its plan in three sizes, and selects the figures to plot and to publish."""

from __future__ import annotations

import dataclasses
import importlib
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec

from bench.results import OURS

FOLDER = Path(__file__).parent / "scenarios"
SIZES = ("tiny", "small", "full")
GROUPS = ("headline", "growth", "detail")


class ScenarioError(Exception):
    """The scenario does not exist, or its file or plan is invalid."""


class Headline(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A row of the headline table."""

    label: str
    what: str
    at: int | None = None
    system: str = OURS
    beside: tuple[str, ...]
    better: Literal["more", "less"]


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A scenario file; bench/README.md describes the keys."""

    name: str
    title: str
    about: str
    group: Literal["headline", "growth", "detail"] = "detail"
    driver: str
    tools: tuple[str, ...] = ()
    axis: str = ""
    plots: tuple[str, ...] = ()
    published: tuple[str, ...] = ()
    headlines: tuple[Headline, ...] = ()
    full: dict[str, Any]
    small: dict[str, Any]
    tiny: dict[str, Any]

    def plan(self, size: str, changes: Sequence[str] = ()) -> Any:
        """Build the driver's `Plan`. Each size overrides the next larger one, and `KEY=VALUE` changes override all.

        Raises:
          ScenarioError: a key is unknown or missing, or its value has the wrong type.
        """
        kind = importlib.import_module(self.driver).Plan
        values = self.full | (self.small if size != "full" else {}) | (self.tiny if size == "tiny" else {})
        known = [field.name for field in dataclasses.fields(kind)]
        try:
            values |= tomllib.loads("\n".join(changes))
            if unknown := sorted(values.keys() - known):
                raise ScenarioError(f"{self.name} has no plan key {', '.join(unknown)}; valid keys: {', '.join(known)}")
            return msgspec.convert(values, kind)
        except (tomllib.TOMLDecodeError, msgspec.ValidationError) as exc:
            raise ScenarioError(f"invalid plan for {self.name}: {exc}") from exc


def read_scenario(path: Path) -> Scenario:
    """Read a scenario file; raise ScenarioError if it is unreadable or invalid."""
    try:
        return msgspec.convert({**tomllib.loads(path.read_text()), "name": path.stem}, Scenario)
    except (OSError, tomllib.TOMLDecodeError, msgspec.ValidationError) as exc:
        raise ScenarioError(f"{path}: {exc}") from exc


def all_scenarios() -> dict[str, Scenario]:
    """Return the built-in scenarios by name, ordered by group."""
    found = sorted(map(read_scenario, FOLDER.glob("*.toml")), key=lambda each: (GROUPS.index(each.group), each.name))
    return {each.name: each for each in found}


def choose(word: str) -> list[Scenario]:
    """Select scenarios by name, group, `all` or file path; raise ScenarioError if none matches."""
    if word.endswith(".toml"):
        return [read_scenario(Path(word))]
    if found := [each for each in all_scenarios().values() if word in (each.name, each.group, "all")]:
        return found
    raise ScenarioError(f"unknown scenario {word!r}; list them with `python -m bench list`")
