"""Applies `x-formation.without`, which removes keys and devices from a service for Formation alone."""

from __future__ import annotations

from dataclasses import replace

from formation.compose.load.model import Node, Project
from formation.compose.mapping.key_check import EXTENSION, Findings

# These only reach out to the host. Without others, a service could lose its data or leave its VPN.
OMITTABLE_KEYS = ("devices", "pid", "ipc")


def apply_omissions(project: Project, findings: Findings) -> Project:
    """Return the project without what its active services omit."""
    section = project.model.entries["services"]
    services = {name: _reduced(name, service, findings) for name, service in section.entries.items()}
    return replace(project, model=project.model.with_value(project.model.entries | {"services": section.with_value(services)}))


def _reduced(name: str, service: Node, findings: Findings) -> Node:
    listed = service.get(EXTENSION, "without")
    # The option's parser reports values of other types.
    for item in (listed.elements or [listed]) if listed else ():
        if not isinstance(item.value, str):
            continue
        devices = service.get("devices") or service.derive([])
        findings.spend(item.location, count=len(devices.elements) + len(service.entries))
        kept = [each for each in devices.elements if each.value_at("source") != item.value]
        if len(kept) < len(devices.elements):
            service = service.with_value(service.entries | {"devices": devices.with_value(kept)})
        elif item.value in OMITTABLE_KEYS and service.get(item.value):
            service = service.with_value({key: each for key, each in service.entries.items() if key != item.value})
        else:
            message = f"service {name}: {EXTENSION}.without: {item.value[:80]!r} has no effect"
            findings.warn(item.location, message, f"name one of its devices, or of the keys {', '.join(OMITTABLE_KEYS)}")
    return service
