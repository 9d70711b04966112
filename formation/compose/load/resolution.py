"""Completes a merged model: defaults, implied dependencies, values from the environment, and the choice of services."""

from __future__ import annotations

import os
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

from formation.compose.load.env_file import read_env_file
from formation.compose.load.model import Node, Report

_NAMESPACE_KEYS = ("network_mode", "ipc", "pid", "uts", "cgroup")


def resolve_variables(model: Node, variables: Mapping[str, str]) -> Node:
    """Give their values to the variables that are only named, and to secrets and configs from `environment`."""

    def fill(node: Node) -> Node:
        given = {name: each for name, each in node.entries.items() if each.value is None and name in variables}
        filled = {name: Node(variables[name], each.location, f"${{{name}}}") for name, each in given.items()}
        return node.with_value(node.entries | filled)

    def add_content(node: Node) -> Node:
        name = node.value_at("environment")
        if name not in variables or "content" in node.entries:
            return node
        return node.derive(node.entries | {"content": Node(variables[name], node.location, f"${{{name}}}")})

    for keys in (("services", "*", "environment"), ("services", "*", "build", "args")):
        model = update(model, keys, fill)
    return update(update(model, ("secrets", "*"), add_content), ("configs", "*"), add_content)


def update(node: Node, keys: Sequence[str], change: Callable[[Node], Node]) -> Node:
    """Apply `change` to each value at a path, in which `*` is any key."""
    if not keys:
        return change(node)
    changed = {key: update(each, keys[1:], change) for key, each in node.entries.items() if keys[0] in ("*", key)}
    return node.with_value(node.entries | changed) if changed else node


def add_build_defaults(model: Node, directory: Path) -> Node:
    """Give each `build` a context and a Dockerfile."""

    def complete(build: Node) -> Node:
        if isinstance(build.value, str):
            # It names a variable, and the project is not interpolated.
            return build
        dockerfile = (
            {} if "dockerfile_inline" in build.entries else {"dockerfile": Node("Dockerfile", build.location, is_default=True)}
        )
        return build.derive({"context": Node(str(directory), build.location, written="."), **dockerfile, **build.entries})

    return update(model, ("services", "*", "build"), complete)


def add_defaults(service: Node) -> Node:
    """Add the default network, the defaults of `depends_on`, and the dependencies that other keys imply."""
    entries = dict(service.entries)
    if not service.value_at("networks") and not service.value_at("network_mode"):
        entries["networks"] = service.derive({"default": {}})
    implied = [(each, each.value.partition(":")[0]) for key in ("links", "volumes_from") for each in _elements(service, key)]
    for each in (entries[key] for key in _NAMESPACE_KEYS if key in entries):
        implied += [(each, each.value.removeprefix("service:"))] if each.value.startswith("service:") else []
    dependencies = {name: each.derive({}) for each, name in implied if not each.value.startswith("container:")}
    declared = entries.get("depends_on", service.derive({}))
    if dependencies := dependencies | declared.entries:
        defaults = {"condition": "service_started", "required": True}
        entries["depends_on"] = declared.with_value(
            {name: each.derive(defaults | each.entries) for name, each in dependencies.items()}
        )
    return service.with_value(entries)


def read_files(service: Node, variables: Mapping[str, str], report: Report) -> Node:
    """Replace `env_file` and `label_file` by their content, and drop the variables that still have no value."""
    entries = dict(service.entries)
    for key, target in (("env_file", "environment"), ("label_file", "labels")):
        own = entries.get(target, entries.get(key, service).derive({}))
        given = {name: each.value for name, each in own.entries.items() if each.value is not None}
        found: dict[str, Node] = {}
        for item in _elements(service, key):
            path = Path(item.value_at("path", default=""))
            if not report.allows_path(path, item.location):
                continue
            if item.value_at("required", default=True) or os.path.exists(path):
                earlier = {name: each.value for name, each in found.items()}
                is_raw = item.value_at("format") == "raw"
                known = ChainMap(variables, given)  # type: ignore[arg-type]
                found |= read_env_file(path, known, report, named_at=item.location, earlier=earlier, is_raw=is_raw)
        report.spend_on(own.with_value(found))
        entries.pop(key, None)
        if found or target in entries:
            entries[target] = _without_nulls(own.with_value(found | own.entries))
    return update(service.with_value(entries), ("build", "args"), _without_nulls)


def select_services(section: Node, profiles: Sequence[str], names: Sequence[str], report: Report) -> dict[str, Node]:
    """Return the services that are enabled or, if any is named, those and their dependencies."""
    services = section.entries
    for name in names:
        if name not in services:
            raise report.fatal(
                section.location, f"no service is named {name[:80]!r}", f"the services are {', '.join(services)}"
            )
    active = {*profiles, *(profile for name in names for profile in services[name].value_at("profiles", default=()))}
    enabled = {name: each for name, each in services.items() if _is_enabled(each, active)}
    pending = list(names or enabled)
    selected: dict[str, Node] = {}
    while pending:
        if (name := pending.pop()) in selected:
            continue
        kept = {}
        for other, dependency in services[name].entries.get("depends_on", section.derive({})).entries.items():
            if other in enabled:
                kept[other] = dependency
            elif other not in services:
                add = report.error if dependency.value_at("required") else report.warn
                add(dependency.location, f"services.{name} depends on {other[:80]!r}, which is not defined")
            elif dependency.value_at("required"):
                hint = f"add --profile {_elements(services[other], 'profiles')[0].value}"
                report.error(dependency.location, f"services.{name} depends on {other}, whose profile is not active", hint)
        selected[name] = update(services[name], ("depends_on",), lambda node, kept=kept: node.with_value(kept))  # type: ignore[misc]
        pending += kept
    try:
        TopologicalSorter({name: each.value_at("depends_on", default=()) for name, each in selected.items()}).prepare()
    except CycleError as exc:
        cycle = exc.args[1][::-1]
        location = selected[cycle[0]].entries["depends_on"].entries[cycle[1]].location
        report.error(location, f"services depend on each other: {' -> '.join(cycle)}")
    return {name: selected[name] for name in services if name in selected}


def check_service(name: str, service: Node, model: Node, report: Report) -> None:
    """Report what the service names but the project does not define, and keys that exclude each other."""
    if not service.value_at("image") and not {"build", "provider"} & service.entries.keys():
        report.error(service.entries.get("image", service).location, f"services.{name} has neither an image nor a build")
    if service.value_at("network_mode") and service.value_at("networks"):
        report.error(service.entries["network_mode"].location, f"services.{name} cannot have both network_mode and networks")
    if service.value_at("build", "dockerfile") and service.value_at("build", "dockerfile_inline"):
        report.error(service.entries["build"].location, f"services.{name} cannot have both dockerfile and dockerfile_inline")
    networks = service.entries.get("networks", service.derive({})).entries
    used = [("networks", key, each) for key, each in networks.items() if key != "default"]
    mounts = [each for each in _elements(service, "volumes") if each.value_at("type") == "volume" and each.value_at("source")]
    used += [("volumes", each.value_at("source"), each) for each in mounts]
    for keys in (("secrets",), ("configs",), ("build", "secrets")):
        used += [(keys[-1], each.value_at("source"), each) for each in _elements(service, *keys)]
    for section, key, each in used:
        resource = model.get(section, key)
        if resource is None:
            hint = f"add it to the top-level {section}" + (", or begin a path with ./" if section == "volumes" else "")
            report.error(
                each.location, f"services.{name} uses the {section[:-1]} {str(key)[:80]!r}, which is not defined", hint
            )
        elif section in ("secrets", "configs") and not {"file", "environment", "content", "external", "driver"} & {
            *resource.entries
        }:
            report.error(resource.location, f"{section}.{key} needs one of file, environment and content")


def _elements(node: Node, *keys: str) -> list[Node]:
    found = node.get(*keys)
    return [] if found is None else found.elements


def _without_nulls(node: Node) -> Node:
    return node.with_value({name: each for name, each in node.entries.items() if each.value is not None})


def _is_enabled(service: Node, profiles: set[str]) -> bool:
    own = service.value_at("profiles")
    return not own or "*" in profiles or not profiles.isdisjoint(own)
