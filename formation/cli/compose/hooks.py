"""Makes a failed `pre_stop` hook an error of the command that has stopped its service. Only the log has the result."""

from __future__ import annotations

import re
from collections.abc import Collection

from formation.cli.compose.project import Project
from formation.cli.compose.states import state_of
from formation.client.vms.condition import service_of
from formation.core.errors import FormationError

_SHUTDOWN = "formation: shutting down"
_FAILURE = re.compile(r"formation: (pre_stop hook [0-9]+ ended with status [0-9]+|the pre_stop hooks did not end .*)")


def hooked_services(project: Project, services: Collection[str] = ()) -> list[str]:
    """Return the running services, among these or all, that have `pre_stop` hooks. As in Docker, that needs the file."""
    try:
        nodes = project.with_all_profiles().model(checks_services=False).section("services")
    except FormationError:
        return []
    hooked = {name for name, node in nodes.items() if node.value_at("pre_stop") and (not services or name in services)}
    return sorted(hooked & {service_of(vm) for vm in project.vms() if state_of(vm) == "running"}) if hooked else []


def check_stop_hooks(project: Project, services: list[str], *, outcome: str) -> None:
    """Raise if a hook has failed in the last stop of one of these services. `outcome` says what the command has done."""
    from formation.apps.status.logs import app_logs

    failures: dict[str, str] = {}
    for line in app_logs(project.cli.client, project.cli.signer(), project.name, services) if services else ():
        if line.text == _SHUTDOWN:
            failures.pop(line.vm, None)
        elif found := _FAILURE.fullmatch(line.text):
            failures[line.vm] = f"service {line.service}: {found[1]}"
    if failures:
        raise FormationError("; ".join([*failures.values(), outcome]), hint=f"formation compose logs {' '.join(services)}")
