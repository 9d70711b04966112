"""Describes VMs in the terms and with the keys of Docker Compose. Pure."""

from __future__ import annotations

import re
import shlex
from datetime import UTC, datetime
from typing import Any, TypedDict

from formation.api.vms import ShownVm
from formation.apps.engine.urls import relayed_ports_of
from formation.client.vms.condition import app_of, health_of, is_failing, is_one_off, service_of, shown_state
from formation.client.vms.containers import is_app_vm, with_inherited
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.units import format_duration, format_endpoint

STATES = ("created", "running", "paused", "restarting", "exited", "removing", "dead", "unknown")
_BY_PHASE = {"stopped": "exited", "failed": "exited", "paused": "paused", "deleting": "removing", "unknown": "unknown"}
_ENDED_WITH = re.compile(r"the service (?:ended with status ([0-9]{1,3})|ran out of memory)")
_KILLED_STATUS = 137
UNKNOWN_STATUS = 143
"""For a stopped service whose status is not recorded, which must not pass for a success. It is that of SIGTERM."""


class Publisher(TypedDict):
    """A published port."""

    URL: str
    TargetPort: int
    PublishedPort: int
    Protocol: str


def is_auxiliary(vm: ShownVm) -> bool:
    """Whether a VM is an app VM or a file server. The verbs show it only if it is named, or has a problem."""
    return is_app_vm(vm) or any(
        volume["path"].startswith(f"{EXPORTS_DIRECTORY}/") for volume in vm["spec"].get("volumes") or ()
    )


def state_of(vm: ShownVm) -> str:
    """Return one of `STATES`."""
    phase, kind = vm["phase"], parse_reason(vm["reason"])
    if is_one_off(vm) and kind is Reason.MAINTENANCE:
        return "running"
    if not vm["placement"] or kind is Reason.WAITING or (phase == "stopped" and not _has_run(vm)):
        return "created"
    if phase in _BY_PHASE or kind is Reason.MAINTENANCE:
        return _BY_PHASE.get(phase, "exited")
    is_restarting = is_failing(phase, vm["reason"]) and kind is not Reason.UNHEALTHY and not vm.get("serving")
    return "restarting" if is_restarting else "running" if phase in ("booting", "running", "stopping") else "created"


def has_ended(vm: ShownVm) -> bool:
    """Whether a VM is off, and neither a start nor a schedule is pending."""
    spec = vm["spec"]
    if spec.get("desired") == "running" and (spec.get("job") or {}).get("schedule"):
        return False
    is_off = vm["phase"] in ("stopped", "failed") and vm["status"].get("generation", 0) >= spec.get("generation", 0)
    return is_off or (not vm["placement"] and spec.get("desired") == "stopped")


def exit_status_of(vm: ShownVm) -> int | None:
    """Return the status with which the service last ended, also if its guest restarts it; None if none is recorded."""
    if has_ended(vm):
        status = vm["status"].get("exit_status")
        return 1 if status is None and vm["phase"] == "failed" else status
    found = _ENDED_WITH.search(vm["reason"]) if vm["status"].get("generation") == vm["spec"].get("generation") else None
    return int(found[1] or _KILLED_STATUS) if found else None


def publishers_of(vm: ShownVm) -> list[Publisher]:
    """Return the ports that a VM's node has opened for it."""
    spec, status = vm["spec"], vm["status"]
    if state_of(vm) not in ("running", "paused", "restarting"):
        return []
    public = {(guest, transport) for guest, transport, _ in spec["publish"]}
    ports = [(status["address"], *port) for port in status["ports"] if tuple(port[:2]) in public]
    ports += [
        (each.get("address", status["address"]), each["guest_port"] + offset, each["transport"], each["host_port"] + offset)
        for each in relayed_ports_of(vm)
        for offset in range(each.get("count", 1))
    ]
    assigned = {(guest, transport): host for guest, transport, host in status.get("local_ports") or ()}
    ports += [
        ("127.0.0.1", guest, kind, host or assigned.get((guest, kind), 0))
        for guest, kind, host in spec.get("local_ports") or ()
    ]
    return [
        {"URL": url, "TargetPort": guest, "PublishedPort": host, "Protocol": kind} for url, guest, kind, host in ports if host
    ]


def summary_of(vm: ShownVm, *, now_ms: int) -> dict[str, Any]:
    """Return a row of `ps`."""
    spec, state, publishers = vm["spec"], state_of(vm), publishers_of(vm)
    # The command of a one-off is not recorded.
    process = {} if is_one_off(vm) else spec.get("process") or {}
    command = shlex.join([*(process.get("entrypoint") or ()), *(process.get("args") or ())])
    labels = {"project": app_of(vm), "service": service_of(vm), "oneoff": is_one_off(vm)}
    return {
        "ID": vm["vm_id"],
        "Name": spec["name"],
        "Names": spec["name"],
        "Image": spec["image_name"],
        "Command": f'"{command}"' if command else "",
        "Project": app_of(vm),
        "Service": service_of(vm),
        "CreatedAt": datetime.fromtimestamp(vm["created_ms"] // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S +0000 UTC"),
        "RunningFor": f"{_age(vm['created_ms'], now_ms)} ago",
        "State": state,
        "Status": _status_text(vm, state, _age(vm["status"].get("since_ms") or vm["created_ms"], now_ms)),
        "Health": _health_of(vm, state),
        "ExitCode": (state in ("exited", "restarting") and exit_status_of(vm)) or 0,
        "Ports": ", ".join(
            f"{format_endpoint(each['URL'], each['PublishedPort'])}->{each['TargetPort']}/{each['Protocol']}"
            for each in publishers
        ),
        "Publishers": publishers,
        "Mounts": ",".join(volume["name"] for volume in with_inherited(vm)["spec"].get("volumes") or ()),
        "Networks": ",".join(spec.get("networks") or ()),
        "Labels": ",".join(f"com.docker.compose.{key}={value}" for key, value in labels.items()),
        "Node": vm["node"],
        "Reason": vm["reason"],
    }


def _has_run(vm: ShownVm) -> bool:
    status = vm["status"]
    return bool(status.get("boot_ms") or status.get("exit_status") is not None or vm["spec"].get("generation"))


def _age(since_ms: int, now_ms: int) -> str:
    return format_duration(max(1, (now_ms - since_ms) // 1000))


def _health_of(vm: ShownVm, state: str) -> str:
    return health_of(vm) if vm["spec"].get("health") and state == "running" else ""


def _status_text(vm: ShownVm, state: str, age: str) -> str:
    if state in ("exited", "restarting"):
        status = exit_status_of(vm)
        return f"{state.title()}{'' if status is None else f' ({status})'} {age} ago"
    if state in ("running", "paused"):
        note = "Paused" if state == "paused" else "sleeping" if shown_state(vm) == "sleeping" else _health_of(vm, state)
        if note == "starting":
            return f"Up {age} (health: starting)"
        return f"Up {age} ({note})" if note else f"Up {age}"
    return state.title() + (f" ({vm['reason']})" if vm["reason"] else "")
