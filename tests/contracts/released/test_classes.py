"""Every public class of the releases up to 0.4.0 can be imported by its released path, and has its members."""

from __future__ import annotations

import ast
import inspect
import json
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest

from tests.contracts.released.record import DOCUMENTED, RECORD, record

CLASSES = json.loads(RECORD.read_text())


def missing(path, members):
    try:
        found = resolve_name(path)
    except (ImportError, AttributeError):
        return [path]
    declared = {name for base in found.__mro__ for name in inspect.get_annotations(base)}
    constructor = getattr(found.__init__, "__code__", None)
    declared |= set(constructor.co_names if constructor else ())
    return [f"{path}.{name}" for name in members if name not in declared and not hasattr(found, name)]


def implicit_exports(module):
    """Return the origin of each name that a module imports, but does not export as strict type checkers require."""
    loaded = resolve_name(module)
    imports = [node for node in ast.parse(inspect.getsource(loaded)).body if isinstance(node, ast.ImportFrom)]
    origins = {each.asname or each.name: node.module for node in imports for each in node.names if each.asname != each.name}
    return {name: origin for name, origin in origins.items() if name not in getattr(loaded, "__all__", ())}


def test_every_released_class_keeps_its_path_and_its_members() -> None:
    assert [name for path, entry in CLASSES.items() for name in missing(path, entry.split()[1:])] == []


@pytest.mark.parametrize(("module", "name"), DOCUMENTED)
def test_the_names_that_the_reference_imports_keep_their_path(module: str, name: str) -> None:
    assert callable(resolve_name(f"{module}:{name}"))


def test_type_checkers_accept_every_released_path() -> None:
    paths = [tuple(path.split(":")) for path in CLASSES] + DOCUMENTED
    implicit = {module: implicit_exports(module) for module in {module for module, _ in paths}}
    assert [(module, name) for module, name in paths if name in implicit[module]] == []


def test_type_checkers_accept_every_event_type_that_the_package_imports() -> None:
    package = "formation.core.event"
    assert [name for name, origin in implicit_exports(package).items() if origin.startswith(f"{package}.")] == []


def test_the_check_can_fail() -> None:
    assert missing("formation.client.nowhere:Cloud", []) == ["formation.client.nowhere:Cloud"]
    assert missing("formation.client.cloud:Fog", []) == ["formation.client.cloud:Fog"]
    assert missing("formation.client.cloud:Cloud", ["__enter__", "evaporate"]) == ["formation.client.cloud:Cloud.evaporate"]


@pytest.mark.deep("releases")
def test_the_record_is_that_of_the_released_commits() -> None:
    assert record() == CLASSES


@pytest.mark.xfail(reason="until its restart, a node runs from files that an upgrade replaces", raises=ModuleNotFoundError)
@pytest.mark.parametrize("module", ["formation.cli.apps.web.worker", "formation.node.backups.folders.worker"])
def test_a_node_of_0_4_0_finds_its_workers_until_it_is_restarted(module: str) -> None:
    assert find_spec(module) is not None
