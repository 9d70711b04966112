"""Maps the top-level `x-formation.updates`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from formation.compose.load.model import Project, Report
from formation.compose.mapping.extension import UPDATE_OPTIONS, Setting, read_options
from formation.compose.mapping.key_check import EXTENSION, suggestion
from formation.core.errors import UsageError
from formation.core.model.workload.update_policy import UpdatePolicy, check_policy

_OWNER = f"{EXTENSION}.updates"
_FIELDS = {
    "every": "every_s",
    "start_timeout": "start_timeout_s",
    "exclude": "excluded",
    "unrehearsed": "allows_unrehearsed",
    "kernel": "updates_kernel",
}


def map_updates(project: Project, defaults: Mapping[str, Setting], report: Report) -> UpdatePolicy | Literal["off"] | None:
    """Return the policy that the files state, if any."""
    if "updates" not in defaults:
        return None
    node = defaults["updates"].node
    mapping = node if isinstance(node.value, dict) else node.derive({"mode": node})
    settings = read_options(mapping, UPDATE_OPTIONS, _OWNER, report)
    if "mode" not in mapping.entries:
        report.error(node.location, f"{_OWNER} has no mode", "add `mode: apply` or `mode: notify`")
    fields = {_FIELDS.get(name, name): each.value for name, each in settings.items()}
    if fields.get("mode", "off") == "off":
        return "off"
    if "time_zone" in defaults:
        fields.setdefault("time_zone", defaults["time_zone"].value)
    policy, services = UpdatePolicy(**fields), [*project.section("services"), *project.inactive_services]
    for name in sorted({*policy.excluded, policy.check_service} - {"", *services}):
        report.error(node.location, f"{_OWNER}: there is no service named {name[:64]!r}", suggestion(name, services))
    try:
        check_policy(policy)
    except UsageError as exc:
        report.error(node.location, f"{_OWNER}: {exc.message}", exc.hint)
    return policy
