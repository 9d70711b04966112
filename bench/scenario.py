"""Scenarios: a TOML file names a driver, gives its plan in three sizes, and says what of its figures is shown where."""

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
    """There is no such scenario, or it says what its driver does not understand."""


class Headline(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A row of the README's table."""

    label: str
    what: str
    at: int | None = None
    system: str = OURS
    beside: tuple[str, ...]
    better: Literal["more", "less"]


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One file; bench/README.md describes the keys."""

    name: str
    title: str
    about: str
    group: Literal["headline", "growth", "detail"] = "detail"
    driver: str
    tools: tuple[str, ...] = ()
    axis: str = ""
    plots: tuple[str, ...] = ()
    headlines: tuple[Headline, ...] = ()
    full: dict[str, Any]
    small: dict[str, Any]
    tiny: dict[str, Any]

    def plan(self, size: str, changes: Sequence[str] = ()) -> Any:
        """The driver's `Plan`: each size says what differs from the next larger one, and `KEY=VALUE` has the last word.

        Raises:
          ScenarioError: a key is unknown or missing, or has a value of another type.
        """
        kind = importlib.import_module(self.driver).Plan
        values = self.full | (self.small if size != "full" else {}) | (self.tiny if size == "tiny" else {})
        known = [field.name for field in dataclasses.fields(kind)]
        try:
            values |= tomllib.loads("\n".join(changes))
            if unknown := sorted(values.keys() - known):
                raise ScenarioError(f"{self.name} has no {', '.join(unknown)}; it has {', '.join(known)}")
            return msgspec.convert(values, kind)
        except (tomllib.TOMLDecodeError, msgspec.ValidationError) as exc:
            raise ScenarioError(f"the plan of {self.name}: {exc}") from exc


def read_scenario(path: Path) -> Scenario:
    """Raises ScenarioError if it is none."""
    try:
        return msgspec.convert({**tomllib.loads(path.read_text()), "name": path.stem}, Scenario)
    except (OSError, tomllib.TOMLDecodeError, msgspec.ValidationError) as exc:
        raise ScenarioError(f"{path}: {exc}") from exc


def all_scenarios() -> dict[str, Scenario]:
    """Ours, by name, group after group."""
    found = sorted(map(read_scenario, FOLDER.glob("*.toml")), key=lambda each: (GROUPS.index(each.group), each.name))
    return {each.name: each for each in found}


def choose(word: str) -> list[Scenario]:
    """By a name, a group, `all`, or a file's path; raises ScenarioError if it means none."""
    if word.endswith(".toml"):
        return [read_scenario(Path(word))]
    if found := [each for each in all_scenarios().values() if word in (each.name, each.group, "all")]:
        return found
    raise ScenarioError(f"no scenario {word!r}; `python -m bench list` names them")
