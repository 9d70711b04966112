"""Compares responses with the specification of Docker's API, from Debian's package of its source, and with the engine's own."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import yaml

from tests.debian_packages import prefix_once, unpack

_SWAGGER = "usr/share/gocode/src/github.com/docker/docker/api/swagger.yaml"
_TYPES = {"object": dict, "array": list, "string": str, "integer": int, "boolean": bool}


@cache
def _specification():
    def fill(prefix: Path) -> None:
        unpack("trixie", "golang-github-docker-docker-dev", into=prefix, has_dependencies=False)

    return yaml.safe_load((prefix_once("docker-source", _SWAGGER, fill) / _SWAGGER).read_text())


def violations(operation: str, response: object) -> set[str]:
    """Return the paths of the fields that the specification lacks, requires, or has with another type."""
    return set(_violations(response, _specification()["paths"][operation]["get"]["responses"][200]["schema"], ""))


def differences(ours: object, theirs: object, path: str = "") -> Iterator[str]:
    """Yield the names of our fields that have other values. A field that the engine lacks has its whole path."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name, value in ours.items():
            yield from differences(value, theirs[name], f"{path}/{name}") if name in theirs else [f"{path}/{name}"]
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for pair in zip(ours, theirs, strict=True):
            yield from differences(*pair, path)
    elif ours != theirs and (ours or theirs):
        yield path.rpartition("/")[2] if theirs is None or type(ours) is type(theirs) else path


def _resolved(schema):
    if "$ref" in schema:
        return _resolved(_specification()["definitions"][schema["$ref"].rpartition("/")[2]])
    if "allOf" in schema:
        return {"properties": {name: each for part in schema["allOf"] for name, each in _resolved(part)["properties"].items()}}
    return schema


def _violations(value, schema, path: str) -> Iterator[str]:
    schema = _resolved(schema)
    if value is None and schema.get("x-nullable"):
        return
    if type(value) is not _TYPES[schema.get("type", "object")] or value not in schema.get("enum", [value]):
        yield path
    elif isinstance(value, list):
        for each in value:
            yield from _violations(each, schema["items"], path)
    elif isinstance(value, dict) and schema.keys() & {"properties", "additionalProperties"}:
        yield from (f"{path}/{name}" for name in schema.get("required", ()) if name not in value)
        for name, each in value.items():
            inner = schema.get("properties", {}).get(name, schema.get("additionalProperties"))
            yield from _violations(each, inner, f"{path}/{name}") if inner else [f"{path}/{name}"]
