"""Makes a failed `pre_stop` hook an error of the command that has stopped its service. Only the log has the result."""

from __future__ import annotations

import re
from collections.abc import Collection

from formation.cli.compose.project import Project
from formation.cli.compose.states import state_of
from formation.client.vms.condition import service_of
from formation.core.errors import FormationError

_LOG_TIMEOUT_S = 30.0
_SHUTDOWN = "formation: shutting down"
_FAILURE = re.compile(r"formation: (pre_stop hook [0-9]+ ended with status [0-9]+|the pre_stop hooks did not end .*)")


def hooked_services(project: Project, services: Collection[str] = ()) -> list[str]:
    """Return the running containers, among these services or all, that may have `pre_stop` hooks.

    The deployed hooks are private, so only the Compose file can rule them out.
    """
    try:
        nodes = project.with_all_profiles().model(checks_services=False).section("services")
    except FormationError:
        nodes = {}
    without_hooks = {name for name, node in nodes.items() if not node.value_at("pre_stop")}
    running = {service_of(vm) for vm in project.vms() if vm["spec"].get("runs_in") and state_of(vm) == "running"}
    return sorted(name for name in running - without_hooks if not services or name in services)


def check_stop_hooks(project: Project, services: list[str], *, outcome: str, needs_log: bool = False) -> None:
    """Raise if a hook has failed in the last stop of one of these services.

    Args:
      outcome: what the command has done.
      needs_log: data depends on the result, so a log that cannot be read counts as a failure.
    """
    failures = []
    for vm in project.vms(services) if services else ():
        try:
            failure = _last_failure(_log_lines(project, vm["vm_id"]))
        except FormationError as exc:
            failure = f"cannot tell whether a pre_stop hook has failed: {exc.message}" if needs_log else ""
        if failure:
            failures.append(f"service {service_of(vm)}: {failure}")
    if failures:
        raise FormationError("; ".join([*failures, outcome]), hint=f"formation compose logs {' '.join(services)}")


def _log_lines(project: Project, vm_id: str) -> list[str]:
    """Read as much of a log as its node has, because a service may print much as it stops."""
    from formation.client.vms.log_lines import TAIL_COUNT_MAX

    session, query = project.session, {"tail": str(TAIL_COUNT_MAX)}
    permit = session.permit("vm.attach", vm_id)
    log = b"".join(session.api.stream(f"/v1/vms/{vm_id}/logs", query, permit=permit, timeout_s=_LOG_TIMEOUT_S))
    return log.decode(errors="replace").splitlines()


def _last_failure(lines: list[str]) -> str:
    failure = ""
    for line in lines:
        if line == _SHUTDOWN:
            failure = ""
        elif found := _FAILURE.fullmatch(line):
            failure = found[1]
    return failure
