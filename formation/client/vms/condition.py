"""What a VM's API record says. A node keeps trying to start a service, so `failed` is not the only failure.

`ps` imports this module, so anything slow to import is imported late.
"""

from __future__ import annotations

from enum import Enum

from formation.api.records import VmRecordJson, VmSpecJson
from formation.api.vms import ShownVm
from formation.core.errors import ConflictError
from formation.core.model.workload.sleep import SLEEPING
from formation.core.own_names import own_name

STARTING_PHASES = ("pending", "placing", "fetching", "attaching", "booting")
ENDED_PHASES = ("stopped", "failed")


def label_of(vm: ShownVm) -> str:
    """Return the VM's name."""
    return vm["spec"]["name"]


def app_of(vm: ShownVm) -> str:
    """Return the name of the app that a VM belongs to; empty: none."""
    return member["app"] if (member := vm["spec"].get("app")) else ""


def service_of(vm: ShownVm) -> str:
    """Return the name that a VM's service has in the Compose file; empty if it is in no app."""
    return member["service"] if (member := vm["spec"].get("app")) else ""


def is_one_off(vm: VmRecordJson) -> bool:
    """Whether a VM is the container of a `compose run`."""
    if not (original := vm["spec"].get("stands_in_for")):
        return False
    from formation.core.model.workload.member import names_one_off

    return names_one_off(name=vm["spec"]["name"], stands_in_for=original)


def service_name(vm: ShownVm) -> str:
    """Return the name of the service of which a VM is a replica; empty: none."""
    return scaling["service"] if (scaling := vm["spec"].get("scaling")) else ""


def node_id_of(vm: ShownVm) -> str:
    """Return the id of the VM's node; empty: it is not placed."""
    return vm["placement"]["node_id"] if vm["placement"] else ""


def schedule_of(vm: ShownVm) -> str:
    """Return a job's schedule; empty if it has none, or the VM is no job."""
    return job.get("schedule", "") if (job := vm["spec"].get("job")) else ""


def copy_count(vm: ShownVm) -> int:
    """Return how many other nodes are to keep a copy of the VM's disks."""
    return policy["count"] if (policy := vm["spec"].get("copies")) else 0


def reason_of(vm: ShownVm) -> str:
    """Return the reported reason for a VM's phase, or an empty string."""
    return vm["reason"] or vm["status"]["reason"]


def running_digest(spec: VmSpecJson) -> str:
    """Like `running_image`, for the spec in an API record."""
    return spec.get("other_images", {}).get(spec.get("placed_architecture", ""), spec["image"])


def is_standby(vm: ShownVm) -> bool:
    """Whether the VM is an unplaced replica, for which there is nothing to wait."""
    return vm["spec"]["replica"] > 0 and not vm["placement"]


def is_request_applied(vm: ShownVm) -> bool:
    """Whether the status refers to the newest start, stop or pause."""
    return vm["status"]["generation"] >= vm["spec"]["generation"]


def is_change_applied(vm: ShownVm) -> bool:
    """Whether the VM's node has processed the newest change of its definition, size, volumes or snapshots."""
    return vm["status"]["revision"] >= vm["spec"]["revision"]


def has_ended(vm: ShownVm) -> bool:
    """Whether the guest is off, and stays off until it is started."""
    return vm["phase"] in ENDED_PHASES and is_request_applied(vm)


def is_failing(phase: str, reason: str) -> bool:
    """Whether a service is unhealthy or keeps ending, while its node or its guest keeps trying."""
    from formation.core.model.workload.reasons import Reason, parse_reason

    kind = parse_reason(reason)
    return phase in (*STARTING_PHASES, "running") and (kind.is_failing or kind is Reason.RESTARTING)


def shown_phase(vm: ShownVm) -> str:
    """Return the VM's phase, or `sleeping` for a running VM that is asleep."""
    return SLEEPING if vm["phase"] == "running" and vm["status"].get("is_asleep") else vm["phase"]


def shown_state(vm: ShownVm) -> str:
    """Return the phase to show for a VM, or a word that says more, such as `unhealthy` or `maintenance`."""
    phase, reason = shown_phase(vm), vm["reason"]
    if not reason or phase not in (*STARTING_PHASES, "running"):
        return phase
    from formation.core.model.workload.reasons import Reason, parse_reason

    if (kind := parse_reason(reason)) is Reason.UNHEALTHY:
        return "unhealthy"
    if kind is Reason.MAINTENANCE:
        return "maintenance"
    if phase == "running":
        return "restarting" if kind is Reason.CRASH_LOOP and not vm.get("serving") else phase
    return "starting" if kind is Reason.STARTING else "restarting" if is_failing(phase, reason) else phase


def health_of(vm: ShownVm) -> str:
    """Return `healthy`, `unhealthy` or `starting`, for a started VM that has a health check."""
    is_unhealthy = shown_state(vm) == "unhealthy" or (vm["phase"] == "running" and vm["reason"] and not vm.get("serving"))
    return "unhealthy" if is_unhealthy else "healthy" if vm["phase"] == "running" else "starting"


def start_failure(vm: ShownVm) -> str:
    """Describe why a VM's newest start has gone wrong, although its node keeps trying; empty if it has not.

    During a trial, only the node's verdict counts.
    """
    is_current = is_request_applied(vm) and is_change_applied(vm) and not vm["spec"].get("trial")
    if vm["phase"] not in STARTING_PHASES or not is_current or not is_failing(vm["phase"], vm["reason"]):
        return ""
    return f"{own_name(label_of(vm))} is {shown_state(vm)}: {vm['reason']}; the VM was left running, and may still become ready"


class Standing(Enum):
    """Where a VM is on its way to a phase."""

    AWAITED = "awaited"
    REACHED = "reached"
    FAILED = "failed"
    FAILING = "failing"
    """Its service keeps ending or is unhealthy, but its node keeps trying."""


def standing_of(vm: ShownVm, phase: str) -> Standing:
    """Judge a VM whose status refers to the awaited request. The phase may be `sleeping`."""
    if phase in (vm["phase"], shown_phase(vm)):
        return Standing.REACHED
    if vm["phase"] == "failed":
        return Standing.FAILED
    if phase == "running" and start_failure(vm):
        return Standing.FAILING
    return Standing.AWAITED


def failure_of(vm: ShownVm) -> str:
    """Describe why a VM has failed or is failing."""
    return start_failure(vm) or f"{own_name(label_of(vm))} failed: {reason_of(vm)}"


def has_reached(vm: ShownVm, phase: str) -> bool:
    """Whether a VM is in a phase, which may be `sleeping`. A phase from before the newest start, stop or pause does not count.

    Raises:
      ConflictError: the VM failed instead.
    """
    if vm["phase"] in ("running", "paused", *ENDED_PHASES) and not is_request_applied(vm):
        return False
    standing = standing_of(vm, phase)
    if standing in (Standing.FAILED, Standing.FAILING):
        raise ConflictError(failure_of(vm), hint=f"formation vm logs {label_of(vm)}")
    return standing is Standing.REACHED
