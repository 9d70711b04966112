"""Maps when a service runs: dependencies, restarts, jobs, replicas and sleep."""

from __future__ import annotations

from collections.abc import Mapping

from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.known_images import is_database
from formation.compose.names import anonymous_volume_name
from formation.core.model.workload.guest import ServiceRestart
from formation.core.model.workload.job import JobSpec, check_job
from formation.core.model.workload.member import DEPENDENCY_COUNT_MAX, Condition, Dependency
from formation.core.scaling import TARGET_CPU_PERCENT_DEFAULT, Scaling, check_scaling
from formation.core.spec import Restart

_CONDITIONS = {
    "service_started": Condition.STARTED,
    "service_healthy": Condition.HEALTHY,
    "service_completed_successfully": Condition.COMPLETED,
}
_RESTARTS = {
    "always": ServiceRestart.ALWAYS,
    "unless-stopped": ServiceRestart.ALWAYS,
    "any": ServiceRestart.ALWAYS,
    "on-failure": ServiceRestart.ON_FAILURE,
    "": ServiceRestart.ON_FAILURE,
    "no": ServiceRestart.NEVER,
    "none": ServiceRestart.NEVER,
    "false": ServiceRestart.NEVER,
}


def map_restart(draft: Draft) -> None:
    """Make the service a job, or set its restart policy."""
    node = draft.node.get("deploy", "restart_policy", "condition") or draft.node.get("restart")
    text, _, retries = (str(node.value).lower() if node else "").partition(":")
    restart = _RESTARTS.get(text)
    if restart is None:
        draft.error(
            node or draft.node, f"unknown restart policy {text[:40]!r}", 'write "no", always, on-failure or unless-stopped'
        )
        return
    if node and retries:
        draft.findings.no_effect("the retry count of restart", node.location)
    mode = draft.node.value_at("deploy", "mode", default="replicated")
    if mode == "global":
        draft.warn(draft.at("deploy", "mode"), "deploy.mode: global has no effect, as in Docker without Swarm")
    elif mode not in ("replicated", "replicated-job"):
        draft.error(draft.at("deploy", "mode"), f"deploy.mode: {mode} is not supported", "set deploy.replicas instead")
    if is_job(draft) and draft.setting("job") is False:
        message = "it has job: false, but it is scheduled, or another service waits for its completion"
        draft.error(draft.settings["job"].node, message, "remove job")
    if is_job(draft):
        _map_job(draft)
        if node and restart is not ServiceRestart.NEVER:
            draft.warn(node, "its restart policy has no effect, because it is a job, which runs once each time")
        return
    if "timeout" in draft.settings:
        draft.error(draft.settings["timeout"].node, f"{EXTENSION}.timeout is for jobs", "add job: true, or remove it")
    draft.guest["service_restart"] = restart
    if restart is ServiceRestart.ALWAYS:
        draft.fields["restart"] = Restart.ALWAYS


def is_job(draft: Draft) -> bool:
    """Whether the service runs to completion."""
    is_stated = draft.setting("job") or draft.node.value_at("deploy", "mode") == "replicated-job"
    return bool(is_stated) or "schedule" in draft.settings or _is_awaited(draft)


def _is_awaited(draft: Draft) -> bool:
    # Inactive services count, so that a selection of services does not change what this one is.
    services = (*draft.project.section("services").values(), *draft.project.inactive_services.values())
    return any(each.value_at("depends_on", draft.name, "condition") == "service_completed_successfully" for each in services)


def map_sleep(draft: Draft) -> None:
    """Set the idle time before sleep. The check of the whole spec refuses it for a VM that cannot sleep."""
    if after_s := draft.own_setting("sleep_after"):
        draft.fields["sleep_after_s"] = after_s


def _map_job(draft: Draft) -> None:
    schedule = draft.setting("schedule", "")
    zone = draft.setting("time_zone", "UTC") if schedule else "UTC"
    job = JobSpec(schedule=schedule, time_zone=zone, timeout_s=draft.setting("timeout", 0))
    with draft.checking(draft.at(EXTENSION, "schedule")):
        if "schedule" in draft.settings and not schedule:
            draft.error(draft.at(EXTENSION, "schedule"), f"{EXTENSION}.schedule is empty", 'write "0 3 * * *", or remove it')
        check_job(job)
        draft.fields["job"] = job


def replica_range(draft: Draft) -> tuple[int, int]:
    """Return the lowest and highest number of the service's VMs."""
    count = draft.node.value_at("deploy", "replicas", default=draft.node.value_at("scale", default=1))
    low, high = draft.setting("replicas", (count, count))
    return low, high


def has_replicas(draft: Draft) -> bool:
    """Whether the service may run more than once."""
    return replica_range(draft)[1] > 1


def map_replicas(draft: Draft) -> None:
    """Set the scaling policy. Mounts, ports and jobs must have been mapped."""
    node = draft.node.get(EXTENSION, "replicas") or draft.node.get("deploy", "replicas") or draft.at("scale")
    low, high = replica_range(draft)
    if "target_cpu" in draft.settings and low == high:
        draft.error(
            draft.settings["target_cpu"].node, f"{EXTENSION}.target_cpu needs a range of replicas", "add replicas: 1..4"
        )
    if high != 1 and "job" in draft.fields:
        draft.error(node, "a job cannot have replicas", "remove them")
    elif high != 1 and (conflict := _volume_conflict(draft)):
        draft.error(node, *conflict)
    elif high != 1:
        target = draft.setting("target_cpu", TARGET_CPU_PERCENT_DEFAULT)
        with draft.checking(node):
            scaling = Scaling(service=draft.vm_name, replicas_min=low, replicas_max=high, target_cpu_percent=target)
            draft.fields["scaling"] = check_scaling(scaling)
        if any(port.host_port for name in ("publish", "local_ports") for port in draft.fields.get(name, ())):
            draft.warn(node, "each replica needs its own node, because it publishes a fixed port", "use a hostname instead")


def _volume_conflict(draft: Draft) -> tuple[str, str] | None:
    """Return a message and a hint if replicas must not have one of the service's volumes in common."""
    for volume in draft.fields.get("volumes", ()):
        if volume.name == anonymous_volume_name(draft.app, draft.name, volume.path):
            # In Docker, each would have its own.
            return f"replicas cannot share the anonymous volume at {volume.path}", "give it a name, or use a tmpfs"
        if is_database(draft.image_name) and not volume.is_read_only:
            return "replicas cannot share the volume of a database, which they would corrupt", "run one replica"
    return None


def map_dependencies(draft: Draft, drafts: Mapping[str, Draft]) -> None:
    """Set what the VM waits for. All services must have been mapped otherwise."""
    servers = dict.fromkeys(mount.server for mount in draft.guest.get("shared", ()) if not draft.grouping.is_container)
    dependencies = [Dependency(name=name, condition=Condition.HEALTHY) for name in servers]
    for name, node in draft.at("depends_on").entries.items() if draft.node.get("depends_on") else ():
        other = drafts.get(name)
        if other is None:
            draft.warn(node, f"it does not wait for {name}, which is not deployed")
            continue
        condition = _CONDITIONS[node.value_at("condition", default="service_started")]
        job = other.fields.get("job")
        if job is not None and job.schedule:
            draft.error(node, f"it cannot wait for {name}, which runs on a schedule", "remove the dependency")
        elif condition is Condition.HEALTHY and other.fields.get("health", True) is None:
            draft.error(node, f"it waits until {name} is healthy, whose health check is disabled", "use service_started")
        else:
            is_required = node.value_at("required", default=True)
            dependencies.append(Dependency(name=other.vm_name, condition=condition, is_required=is_required))
    implied = (other for name, other in draft.implied_dependencies.items() if not draft.node.get("depends_on", name))
    dependencies += [Dependency(name=other.vm_name) for other in implied]
    if len(dependencies) > DEPENDENCY_COUNT_MAX:
        draft.error(draft.at("depends_on"), f"it has more than {DEPENDENCY_COUNT_MAX} dependencies", "omit the indirect ones")
    else:
        draft.fields["depends_on"] = tuple(dependencies)
