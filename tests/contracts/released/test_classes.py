"""Every public class of the releases up to 0.4.0 can be imported by its released path, and has its members."""

from __future__ import annotations

import json
from pkgutil import resolve_name

import pytest

from tests.contracts.released.record import DOCUMENTED, RECORD, record

CLASSES = json.loads(RECORD.read_text())


def missing(path, members):
    try:
        found = resolve_name(path)
    except (ImportError, AttributeError):
        return [path]
    declared = {name for base in found.__mro__ for name in vars(base).get("__annotations__", ())}
    constructor = getattr(found.__init__, "__code__", None)
    declared |= set(constructor.co_names if constructor else ())
    return [f"{path}.{name}" for name in members if name not in declared and not hasattr(found, name)]


def test_every_released_class_keeps_its_path_and_its_members() -> None:
    assert [name for path, entry in CLASSES.items() for name in missing(path, entry.split()[1:])] == []


@pytest.mark.parametrize(("module", "name"), DOCUMENTED)
def test_the_names_that_the_reference_imports_keep_their_path(module: str, name: str) -> None:
    assert callable(resolve_name(f"{module}:{name}"))


def test_the_check_can_fail() -> None:
    assert missing("formation.client.nowhere:Cloud", []) == ["formation.client.nowhere:Cloud"]
    assert missing("formation.client.cloud:Fog", []) == ["formation.client.cloud:Fog"]
    assert missing("formation.client.cloud:Cloud", ["__enter__", "evaporate"]) == ["formation.client.cloud:Cloud.evaporate"]


@pytest.mark.deep("releases")
def test_the_record_is_that_of_the_released_commits() -> None:
    assert record() == CLASSES
