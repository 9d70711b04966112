"""What the API shows of an app VM in the records of its containers. Pure."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from formation.api.vms import AppVm
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.reasons import WAITING_PREFIX, Reason, parse_reason
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase, VmRecord, VmSpec, VolumeSpec

_ENDED = (VmPhase.STOPPED, VmPhase.FAILED)
# A client checks a spec before it updates it, and a job cannot have every policy.
_JOB_FIELDS = ("recovery", "copies", "failover_s")
_SERVICE_FIELDS = (*_JOB_FIELDS, "when_cut_off", "next_failover", "sleep_after_s")


def inherited_phase(container: VmRecord, app_vm: VmRecord, phase: VmPhase, reason: str) -> tuple[VmPhase, str] | None:
    """Return a container's phase and reason, given those of its app VM; None if its own status holds."""
    has_ended = container.status.phase in _ENDED and container.status.generation >= container.spec.generation
    if has_ended:
        return None
    if phase in (VmPhase.PENDING, VmPhase.UNKNOWN) or parse_reason(reason) in (Reason.STALLED, Reason.LAPSED):
        return (container.status.phase if phase is VmPhase.RUNNING else phase), reason
    if phase is VmPhase.RUNNING or container.spec.desired is Desired.STOPPED:
        return None
    cause = f": {reason}" if reason else ""
    is_about_to_start = app_vm.spec.desired is Desired.RUNNING and app_vm.status.generation < app_vm.spec.generation
    if is_about_to_start:
        return VmPhase.BOOTING, f"{WAITING_PREFIX}its app VM to start"
    if phase in (*_ENDED, VmPhase.STOPPING, VmPhase.PAUSED):
        state = "has failed" if phase is VmPhase.FAILED else f"is {phase}"
        return phase, f"its app VM {state}{cause}"
    return VmPhase.BOOTING, f"{WAITING_PREFIX}its app VM to start{cause}"


def describe_app_vm(container: VmRecord, app_vm: VmRecord, own_policy: CopyPolicy | None) -> AppVm:
    """Return the fields that a container would have if it were a VM."""
    volumes = _mounted(container.spec, app_vm.spec)
    spec = {name: getattr(app_vm.spec, name) for name in (_JOB_FIELDS if container.spec.job else _SERVICE_FIELDS)}
    spec |= {"volumes": volumes, "named_volumes": [each.name for each in volumes if each.name in app_vm.spec.named_volumes]}
    spec["copies"] = own_policy or app_vm.spec.copies
    status: dict[str, object] = {"copy": app_vm.status.copy}
    if app_vm.status.rest and not container.status.rest:
        status["rest"] = f"{app_vm.status.rest} (in {own_name(app_vm.spec.name)})"
    if app_vm.status.revision < app_vm.spec.revision:
        # A client waits for equal revisions, also after a request that was passed on to the app VM.
        status["revision"] = min(container.status.revision, container.spec.revision - 1)
    return AppVm(vm_id=app_vm.vm_id, name=app_vm.spec.name, spec=msgspec.to_builtins(spec), status=msgspec.to_builtins(status))


def _mounted(container: VmSpec, app_vm: VmSpec) -> list[VolumeSpec]:
    """A VM has each volume once, so only its first mount is shown."""
    unseen = {volume.name: volume for volume in app_vm.volumes}
    return [
        replace(unseen.pop(mount.volume), path=mount.path, is_read_only=mount.is_read_only)
        for mount in (container.guest.shared if container.guest else ())
        if mount.server == app_vm.name and mount.volume in unseen
    ]
