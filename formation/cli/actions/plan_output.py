"""Prints a plan for people: one block per service, then volumes, networks and routes, then the total."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from formation.cli.framework.output import paint
from formation.core.model.workload.sizing import format_vcpus
from formation.core.own_names import Origins, own_volume
from formation.core.units import GIB, MIB, format_count, format_size

_MARKS = {
    "create": ("+", "green"),
    "change": ("~", "yellow"),
    "update": ("~", "yellow"),
    "replace": ("!", "yellow"),
    "start": (">", "green"),
    "wait": (">", "yellow"),
    "allow": ("+", "yellow"),
    "lack": ("!", "yellow"),
    "remove": ("-", "red"),
}
_NODE_COUNT_MAX = 4


def plan_lines(plan: Mapping[str, Any], *, color: bool, origins: Origins) -> Iterator[str]:
    """Yield the lines for `AppPlan.as_dict`. They are printable, and may contain colour codes."""

    def head(action: str, kind: str, name: str, text: str = "") -> str:
        mark, style = _MARKS.get(action, (" ", "dim"))
        return f"{paint(f'{mark} {action:<8}', style, color=color)} {plain(f'{kind} {name}' + (f': {text}' if text else ''))}"

    def plain(text: str) -> str:
        return paint(text, "", color=False)

    against = f", against release {plan['release']}" if plan["release"] else ""
    back = f" to go back to release {plan['rollback_of']}" if plan["rollback_of"] else ""
    yield paint(f"Plan for {plan['name']}{back}{against}:", "bold", color=color)
    for service in filter(None, (plan["app_vm"], *plan["services"])):
        summary = _summary(service, shows_architectures=plan["has_mixed_nodes"])
        if service is plan["app_vm"]:
            yield head(service["action"], "app VM", f"of {plan['name']}", summary)
        else:
            yield head(service["action"], "job" if service["is_job"] else "service", service["name"], summary)
        yield from (plain(f"{'':13}{line}") for line in _details(service))
    for volume in plan["volumes"]:
        if volume["action"] != "keep":
            name = own_volume(volume["name"], origins)
            yield head(volume["action"], "volume", name, _volume_text(volume, name))
    for network in plan["networks"]:
        name, typed = network["name"], network["docker_name"]
        yield head(network["action"], "network", name, "" if typed in (name, f"{name}_default") else typed)
    yield from (head(route["action"], "route", route["name"], route["to"] and f"to {route['to']}") for route in plan["routes"])
    yield from (head(each["action"], "permission", each["permission"], each["reason"]) for each in plan["access"])
    if updates := plan["updates"]:
        yield head(updates["action"], "unattended", "updates", updates["policy"])
    total = plan["total"]
    sizes = f"{format_size(total['memory_mib'] * MIB)} of memory, {format_size(total['disk_gib'] * GIB)} of disk"
    yield f"Total: {format_count(total['vm_count'], 'VM')}, reserving {format_vcpus(total['cpu_millis'])}, {sizes}."
    yield from (plain(f"Note: {note}.") for note in plan["notes"])
    yield from (f"{paint('Caution:', 'yellow', color=color)} {plain(question)}." for question in plan["questions"])


def _summary(service: Mapping[str, Any], *, shows_architectures: bool) -> str:
    if service["action"] == "remove":
        return str(service["why"])
    vms = service["vms"]
    count = f"{len(vms)} replicas of " if len(vms) > 1 else ""
    if service["runs_in"]:
        return f"{count}{service['size']}, in the app VM"
    nodes = sorted({node for vm in vms for node in vm["nodes"]})
    names = ", ".join(nodes) if len(nodes) <= _NODE_COUNT_MAX else f"{len(nodes)} nodes"
    any_of = "any of " if nodes and any(len(vm["nodes"]) > 1 for vm in vms) else ""
    where = f", on {any_of}{names}" if nodes else ""
    architectures = f", {' or '.join(service['architectures'])}" if shows_architectures else ""
    return f"{count}{service['size']}{architectures}{where}"


def _details(service: Mapping[str, Any]) -> Iterator[str]:
    if service["image_action"] == "copy":
        yield "copies its image from Docker"
    elif service["image_action"]:
        yield "builds its image" if service["image_action"] == "build" else f"pulls {service['image']}"
    if service["action"] in ("keep", "remove"):
        return
    if service["grouping_reason"] and service["action"] in ("create", "replace"):
        yield f"{'runs in the app VM' if service['runs_in'] else 'has its own VM'}, because {service['grouping_reason']}"
    if service["changes"]:
        yield "changes: " + "; ".join(service["changes"])
    ports = [*service["ports"], *(f"127.0.0.1:{each}" for each in service["local_ports"])]
    if service["action"] == "create" and ports:
        yield "publishes " + ", ".join(ports)
    if service["action"] in ("create", "update", "replace"):
        yield from (f"copies {each['source']} to {each['path']}" for each in service["copied"])
        for kind, title in (("data", "data"), ("host", "host folders")):
            if sources := [path for each in service["bind_mounts"] if each["kind"] == kind for path in each["mounted"]]:
                yield f"{title}: {', '.join(sources)}"
    yield from (f"receives {text}" for text in service["receives"])
    why = service["why"]
    match service["strategy"]:
        case "start-first":
            yield "starts the new version first" + (f"; {why}" if why else "")
        case "rolling":
            yield "restarts one replica at a time"
        case "restart" if service["schedule"]:
            yield "takes effect at its next run"
        case "restart":
            yield "runs again" if service["is_job"] else f"restarts, because {why}"
        case _ if why:
            yield f"because {why}"
        case _ if service["action"] == "change":
            yield "needs no restart"


def _volume_text(volume: Mapping[str, Any], shown_name: str) -> str:
    origin, mount = (volume[key] if volume[key] != shown_name else "" for key in ("origin", "mount"))
    if volume["action"] == "unused":
        until = f"formation volume remove {volume['name']}" if volume["is_bind_mount"] else "down --volumes"
        return f"keeps {f'the data of {origin}' if origin else 'its data'} until {until}"
    parts = ("grows as needed" if volume["is_growing"] else format_size(volume["size_gib"] * GIB), mount and f"at {mount}")
    return " ".join(filter(None, parts)) + (f" ({origin})" if origin else "")
