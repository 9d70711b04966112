"""Checks a response against the type that its operation declares."""

import importlib
import pkgutil
import re
from functools import cache

import msgspec

import formation.api
from formation.api import Operation

OPERATIONS = [
    value
    for module in pkgutil.walk_packages(formation.api.__path__, "formation.api.")
    for value in vars(importlib.import_module(module.name)).values()
    if isinstance(value, Operation)
]


@cache
def _types_of(method, path):
    """A concrete path takes precedence over a templated one. The query can select among several types."""
    own = [each for each in OPERATIONS if each.method == method]
    templated = (each for each in own if re.fullmatch(re.sub(r"{\w+}", "[^/]+", re.sub(r"{\w+:path}", ".+", each.path)), path))
    return [each.response for each in [each for each in own if each.path == path] or templated]


def check_response(method, path, value):
    """Fail if a key is missing, undeclared or of another type."""
    problems = []
    for kind in _types_of(method, path):
        try:
            if (declared := msgspec.json.decode(msgspec.json.encode(msgspec.convert(value, kind)))) == value:
                return
            problems.append(f"it has undeclared keys: {sorted(_keys(value) - _keys(declared))}")
        except msgspec.ValidationError as exc:
            problems.append(str(exc))
    assert not problems, f"the response to {method} {path} does not match its type: {problems}"


def _keys(value, above=""):
    if isinstance(value, dict):
        return {path for key, each in value.items() for path in (f"{above}.{key}", *_keys(each, f"{above}.{key}"))}
    return {path for each in value for path in _keys(each, f"{above}[]")} if isinstance(value, list) else set()
