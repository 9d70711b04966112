"""The numbers of replicas that a command gives its services in place of those in the Compose file."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from formation.cli.compose.project import Project
from formation.client.vms.condition import service_of
from formation.core.errors import NotFoundError, UsageError

if TYPE_CHECKING:
    from formation.compose.definition import AppDefinition
    from formation.compose.load.model import Project as Model


def parse_counts(model: Model, texts: Sequence[str]) -> dict[str, int]:
    """Parse the values of `--scale`."""
    counts = {}
    for text in texts:
        name, _, count = text.partition("=")
        if not (count.isascii() and count.isdecimal() and len(count) < 10):
            raise UsageError(f"--scale {text[:80]!r} is not SERVICE=COUNT", hint="write --scale worker=3")
        if name not in model.section("services"):
            raise NotFoundError(f"no such service: {name[:80]}", hint="formation compose config --services")
        counts[name] = int(count)
    return counts


def present_counts(project: Project, model: Model) -> dict[str, int]:
    """Return the number of replicas of each active service that exists, unless it scales automatically."""
    counts = {}
    for vm in project.vms():
        scaling = vm["spec"].get("scaling") or {"replicas_min": 1, "replicas_max": 1}
        if service_of(vm) in model.section("services") and scaling["replicas_min"] == scaling["replicas_max"]:
            counts[service_of(vm)] = scaling["replicas_max"]
    return counts


def stated_count(model: Model, service: str) -> object:
    """Return the file's number of replicas, or its range."""
    node = model.section("services")[service]
    docker_count = node.value_at("deploy", "replicas", default=node.value_at("scale", default=1))
    return node.value_at("x-formation", "replicas", default=docker_count)


def scaled_definition(
    project: Project,
    model: Model,
    services: Sequence[str],
    counts: Mapping[str, int],
    settings: Mapping[str, Mapping[str, Any]] | None = None,
) -> AppDefinition:
    """Load the app, with these counts and other settings of its services as one more Compose file."""
    overrides = {name: dict(each) for name, each in (settings or {}).items()}
    for name, count in counts.items():
        if count != stated_count(model, name):
            overrides.setdefault(name, {}).update(scale=count, deploy={"replicas": count})
            if model.section("services")[name].get("x-formation", "replicas"):
                overrides[name]["x-formation"] = {"replicas": count}
    if not overrides:
        return project.definition(services)
    with tempfile.TemporaryDirectory() as directory:
        (path := Path(directory, "flags.yaml")).write_text(json.dumps({"services": overrides}))
        source = replace(project.source, files=(*model.files, path), directory=model.directory)
        return replace(project, source=source).definition(services)
