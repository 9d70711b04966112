"""Records the public classes of a release from its source: `python -m tests.contracts.released.record`.

Up to 0.4.0, a class is public if a public module has it, or if a public signature or attribute names it. The search is
transitive, and reads annotations without running the release. Later releases list their types in compatibility.md instead.
"""

from __future__ import annotations

import ast
import io
import json
import subprocess
import tarfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

RECORD = Path(__file__).with_name("classes.json")
RELEASES = {"0.1.0": "49c90ed", "0.2.0": "62a2bfb", "0.3.0": "dc91bea9", "0.4.0": "7757762d"}
PUBLIC_MODULES = [
    "formation.client",
    "formation.client.trio",
    "formation.core.errors",
    "formation.core.event",
    "formation.core.grants",
    "formation.core.health",
    "formation.core.scaling",
    "formation.core.share",
    "formation.core.spec",
]
# The reference of 0.4.0 tells users to import these from modules that are otherwise internal.
DOCUMENTED = [
    ("formation.core.model.workload.job", "JobSpec"),
    ("formation.core.model.workload.update_policy", "UpdatePolicy"),
    ("formation.client.vms.maintenance", "opened"),
]


class Release:
    """The source of one release, and the definitions that its names refer to."""

    def __init__(self, commit):
        archive = subprocess.run(["git", "archive", commit, "formation"], capture_output=True, check=True).stdout
        self._sources = {}
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            for file in files:
                if file.name.endswith(".py"):
                    module = file.name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                    self._sources[module] = files.extractfile(file).read()
        self.names = cache(self._read_names)

    def _read_names(self, module):
        """Map each name of a module to its definition, or to the module and name that it is imported from."""
        tree = ast.parse(self._sources.get(module, b""))
        names = {}
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom):
                names |= {alias.asname or alias.name: (node.module, alias.name) for alias in node.names}
        for node in tree.body:
            names |= dict.fromkeys(_defined_by(node), node)
        return names

    def resolve(self, module, name):
        """Return the module, name and syntax tree of a definition, or None if it is not Formation's."""
        first, _, rest = name.partition(".")
        found = self.names(module).get(first)
        if not isinstance(found, tuple):
            return (module, first, found) if found else None
        if ".".join(found) in self._sources:
            return self.resolve(".".join(found), rest)
        return self.resolve(*found)


def _defined_by(node):
    if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        return [node.name]
    if isinstance(node, ast.AnnAssign):
        return [ast.unparse(node.target)]
    if isinstance(node, ast.Assign):
        return [ast.unparse(name) for target in node.targets for name in getattr(target, "elts", [target])]
    return []


def _is_public(name):
    return not name.startswith("_") or name in ("__enter__", "__aenter__", "__iter__", "__next__", "__call__")


def _types_of(node) -> Iterator[ast.AST | None]:
    """Yield the expressions that name the types which a user of a definition meets."""
    if isinstance(node, ast.ClassDef):
        yield from node.bases
        for member in node.body:
            if any(map(_is_public, _defined_by(member))):
                yield from _types_of(member)
            elif _defined_by(member) == ["__init__"]:
                yield from _types_of_attributes(member)
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        yield node.returns
        yield from (argument.annotation for argument in ast.walk(node.args) if isinstance(argument, ast.arg))
    elif isinstance(node, ast.AnnAssign):
        yield node.annotation
        if ast.unparse(node.annotation) == "TypeAlias":
            yield node.value
    elif isinstance(node, ast.Assign):
        yield node.value


def _types_of_attributes(constructor):
    annotations = {
        argument.arg: argument.annotation for argument in ast.walk(constructor.args) if isinstance(argument, ast.arg)
    }
    for node in ast.walk(constructor):
        if any(name.startswith("self.") and _is_public(name.removeprefix("self.")) for name in _defined_by(node)):
            yield getattr(node, "annotation", None)
            value = node.value.func if isinstance(node.value, ast.Call) else node.value
            yield annotations.get(getattr(value, "id", None), value)


def _names_in(expression):
    return [ast.unparse(node) for node in ast.walk(expression) if isinstance(node, ast.Name | ast.Attribute)]


def public_classes(commit):
    """Map `module:Class` to the public members that the class declares."""
    release = Release(commit)
    waiting = [(module, name) for module in PUBLIC_MODULES for name in release.names(module) if _is_public(name)]
    waiting += DOCUMENTED
    seen, classes = set(), {}
    while waiting:
        definition = release.resolve(*waiting.pop())
        if definition is None or definition in seen:
            continue
        seen.add(definition)
        module, name, node = definition
        if isinstance(node, ast.ClassDef) and _is_public(name):
            members = [member for each in node.body for member in _defined_by(each) if _is_public(member)]
            classes[f"{module}:{name}"] = set(members)
        for expression in filter(None, _types_of(node)):
            waiting += [(module, used) for used in _names_in(expression)]
    return classes


def record():
    """Return each class with the first release that has offered it, and with its members in all releases."""
    since, members = {}, {}
    for version, commit in RELEASES.items():
        for path, names in public_classes(commit).items():
            since.setdefault(path, version)
            members[path] = members.get(path, set()) | names
    return {path: " ".join([since[path], *sorted(members[path])]) for path in sorted(since)}


if __name__ == "__main__":
    RECORD.write_text(json.dumps(record(), indent=0) + "\n")
