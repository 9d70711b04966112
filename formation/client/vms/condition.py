"""What a VM's phase and reason say together. A node keeps trying to start a service, so `failed` is not the only failure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from formation.core.model.workload.sleep import shown_phase

STARTING_PHASES = ("pending", "placing", "fetching", "attaching", "booting")


def is_failing(phase: str, reason: str) -> bool:
    """Whether a service is unhealthy or keeps ending, while its node or its guest keeps trying."""
    from formation.core.model.workload.reasons import Reason, parse_reason

    kind = parse_reason(reason)
    return phase in (*STARTING_PHASES, "running") and (kind.is_failing or kind is Reason.RESTARTING)


def running_digest(spec: Mapping[str, Any]) -> str:
    """Like `running_image`, for the spec in an API record."""
    return str((spec.get("other_images") or {}).get(spec.get("placed_architecture")) or spec.get("image", ""))


def shown_state(vm: Mapping[str, Any]) -> str:
    """Return the phase to show for a VM's API record, or a word that says more, such as `unhealthy` or `maintenance`."""
    phase, reason = shown_phase(vm), vm.get("reason")
    if not reason or phase not in (*STARTING_PHASES, "running"):
        return phase
    # Imported late, to keep the start of `ps` and of `--help` fast.
    from formation.core.model.workload.reasons import Reason, parse_reason

    if (kind := parse_reason(reason)) is Reason.UNHEALTHY:
        return "unhealthy"
    if kind is Reason.MAINTENANCE:
        return "maintenance"
    if phase == "running":
        return phase
    return "starting" if kind is Reason.STARTING else "restarting" if is_failing(phase, reason) else phase


def start_failure(vm: Mapping[str, Any]) -> str:
    """Describe why a VM's newest start has gone wrong, although its node keeps trying; empty if it has not.

    During a trial, only the node's verdict counts.
    """
    spec, status, phase, reason = vm.get("spec") or {}, vm.get("status") or {}, vm.get("phase"), vm.get("reason") or ""
    is_current = all(status.get(key, 0) >= spec.get(key, 0) for key in ("generation", "revision"))
    if phase not in STARTING_PHASES or not is_current or spec.get("trial") or not is_failing(phase, reason):
        return ""
    return f"{spec.get('name')} is {shown_state(vm)}: {reason}; the VM was left running, and may still become ready"
