"""Turns each `pre_start` hook into a job that its service waits for."""

from __future__ import annotations

from formation.compose.load.model import Node, Report

_FROM_SERVICE = ("profiles", "platform", "pull_policy", "network_mode", "depends_on", "env_file", "secrets", "configs")
_FROM_HOOK = ("command", "user", "working_dir", "privileged")


def with_hook_jobs(services: Node, report: Report) -> Node:
    """Add the jobs `SERVICE-pre-start-N`. Each waits for its service's dependencies and for the job before it."""
    entries = dict(services.entries)
    for name, service in services.entries.items():
        hooks = service.entries.get("pre_start", service.derive([])).elements
        for number, hook in enumerate(hooks, 1):
            job_name = f"{name}-pre-start-{number}"
            if job_name in entries:
                report.error(hook.location, f"services.{name}.pre_start needs the name {job_name}", "rename that service")
            if hook.value_at("per_replica"):
                report.error(hook.location, f"services.{name}.pre_start cannot run for each replica", "remove per_replica")
            entries[job_name] = report.spend_on(_job(entries[name], hook), has_text=False)
            entries[name] = _awaiting(entries[name], job_name)
        if hooks:
            message = f"services.{name}.pre_start runs as a job: when it is new or has changed, and without anonymous volumes"
            report.warn(hooks[0].location, message)
    return services.with_value(entries)


def _job(service: Node, hook: Node) -> Node:
    own = service.entries
    image = _picked(hook, ("image",)) or _picked(service, ("image", "build"))
    entries: dict[str, object] = {**image, **_picked(service, _FROM_SERVICE), **_picked(hook, _FROM_HOOK)}
    entries["environment"] = _entries(service, "environment") | _entries(hook, "environment")
    if "networks" in own:
        # The service keeps its addresses and aliases to itself.
        entries["networks"] = {name: {} for name in own["networks"].entries}
    if "volumes" in own:
        entries["volumes"] = [mount for mount in own["volumes"].elements if mount.value_at("source")]
    if mounts := service.get("x-formation", "mounts"):
        entries["x-formation"] = {"mounts": mounts}
    return hook.derive(entries)


def _awaiting(service: Node, job_name: str) -> Node:
    dependencies = _entries(service, "depends_on") | {job_name: {"condition": "service_completed_successfully"}}
    return service.with_value(service.entries | {"depends_on": service.derive(dependencies)})


def _picked(node: Node, keys: tuple[str, ...]) -> dict[str, Node]:
    return {key: node.entries[key] for key in keys if key in node.entries}


def _entries(node: Node, key: str) -> dict[str, Node]:
    return node.entries[key].entries if key in node.entries else {}
