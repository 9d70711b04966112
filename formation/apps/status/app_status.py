"""Describes an app's present state and its history, from its record, its VMs and its volumes."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

import msgspec

from formation.api.apps import DataPlace, ReplacedFiles
from formation.api.node import LIST_NODES
from formation.api.records import CopySummaryJson, VmUseJson
from formation.api.vms import LIST_VMS, FullDisk, ShownVm
from formation.api.volumes import LIST_VOLUMES, ShownVolume
from formation.apps.backups.releases import services_of
from formation.apps.clones.record import CloneStatus, clone_status
from formation.apps.engine.heartbeat import resume_command
from formation.apps.engine.records import get_app, get_workflow, list_apps
from formation.apps.planning.origins import text_about_app
from formation.client.vms.condition import (
    STARTING_PHASES,
    app_of,
    health_of,
    is_failing,
    is_one_off,
    running_digest,
    service_of,
    shown_state,
)
from formation.client.vms.containers import app_vm_name, is_app_vm
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease, is_clone, release_in_use
from formation.core.errors import NotFoundError
from formation.core.model.workload.sleep import SLEEPING
from formation.core.model.workload.workflow import update_name
from formation.core.spec.architectures import images_of

if TYPE_CHECKING:
    from formation.api.apps import NodeAccess
    from formation.client.backups.folders import AppFolder
    from formation.client.node import Client

# The states in which a service does what its file says.
_READY = ("running", SLEEPING, "completed", "scheduled")
INTERRUPTED = "interrupted"


class ReleaseStatus(TypedDict):
    """A release, and what it has changed."""

    number: int
    created_ms: int
    outcome: str
    reason: str
    rollback_of: int
    is_unattended: bool
    is_current: bool
    changes: list[str]
    images: dict[str, str]


class MemberStatus(TypedDict):
    """A VM of a service."""

    name: str
    vm_id: str
    state: str
    phase: str
    health: str
    reason: str
    exit_status: int | None
    node: str
    image: str
    image_name: str
    is_stand_in: bool
    runs_in: str
    """The name of its app VM; empty if it is a VM of its own."""
    copies: CopySummaryJson | None
    use: VmUseJson | None
    warnings: list[FullDisk]


class ServiceStatus(TypedDict):
    """A service and its VMs."""

    name: str
    state: str
    vms: list[MemberStatus]


class Interruption(TypedDict):
    """The command that resumes an interrupted release, and what the release has left over."""

    resume: str
    stopped_vms: list[str]
    stand_ins: list[str]


class AppSummary(TypedDict):
    """A row of `formation app list`."""

    name: str
    owner: str
    state: str
    interruption: Interruption | None
    ready_count: int
    release: ReleaseStatus | None
    newest_release: ReleaseStatus | None
    services: list[ServiceStatus]
    app_vm: MemberStatus | None
    """The VM in which services run as containers. Its use includes theirs."""
    clone: CloneStatus | None


class AppStatus(AppSummary):
    """The result of `formation app show`. Each URL has the fields of an `Endpoint`."""

    urls: list[dict[str, str]]
    volumes: list[ShownVolume]
    folders: list[AppFolder]
    data: list[DataPlace]
    """Each place where it keeps data, and how that is protected."""
    replaced: list[ReplacedFiles]
    """The files that restores and undone updates have kept on the connected node."""
    access: list[NodeAccess]
    """Its permissions and its blocked connections, on each of its nodes."""
    last_update: dict[str, Any] | None
    """The last result of its unattended updates, with the fields of a `Message`."""


def _data_places(api: Client, record: AppRecord) -> list[DataPlace]:
    from formation.apps.status.protection import Circumstances, data_places
    from formation.client.backups.folders import folder_choices, folder_kinds, has_folder_target, offered_paths
    from formation.client.vms.networks import read_docker_names

    if not record.releases or is_clone(record):
        return []
    release = release_in_use(record.releases)
    has_folders = any(service.spec.shares for service in release.services)
    given = Circumstances(
        has_target=has_folder_target(api, record.owner),
        has_other_node=len(api.fetch(LIST_NODES)) > 1,
        included=folder_choices(api, record.owner) if has_folders else {},
        kinds=folder_kinds(api, record.owner) if has_folders else {},
        paths=offered_paths(api) if has_folders else {},
        names=read_docker_names(api, record.owner)[1].get(record.name),
    )
    return data_places(record.name, release, given)


def find_app(api: Client, owner: str, name: str) -> AppRecord:
    """Return an app's record, or raise NotFoundError."""
    record = get_app(api, owner, name)
    if record is None:
        raise NotFoundError(f"you have no app named {name[:80]!r}", hint="see formation app list, or deploy it: formation up")
    return record


def app_vms(api: Client, owner: str, name: str) -> list[ShownVm]:
    """Return the API records of an app's VMs, including stand-ins, by name."""
    return _members(api.fetch(LIST_VMS), owner, name)


def app_summaries(api: Client, owner: str) -> list[AppSummary]:
    """Describe each of an account's apps as `app_status` does, without URLs and volumes."""
    records = list_apps(api, owner)
    vms = api.fetch(LIST_VMS)
    summaries = []
    for record in sorted(records, key=lambda each: each.name):
        members = _members(vms, record.owner, record.name)
        summaries.append(summarise(record, members, resume=resume_command(api, record), clone=clone_status(api, record)))
    return summaries


def app_status(api: Client, owner: str, name: str) -> AppStatus:
    """Describe an app: its state, release, services with their VMs, URLs and volumes. Raises NotFoundError."""
    from formation.apps.access.permissions import app_access
    from formation.apps.engine.urls import app_urls
    from formation.apps.updates.messages import last_result
    from formation.client.backups.folders import app_folders, replaced_files

    record = find_app(api, owner, name)
    resume = resume_command(api, record)
    volumes = _volumes(api, owner, record)
    vms = app_vms(api, owner, name)
    urls = [dataclasses.asdict(each) for each in app_urls(api, owner, vms)]
    specs = [service.spec for service in services_of(record.releases)]
    updates = get_workflow(api, owner, update_name(name))
    last_update = None if updates is None else last_result(updates, record)
    return {
        **summarise(record, vms, resume=resume, clone=clone_status(api, record)),
        "urls": urls,
        "volumes": volumes,
        "folders": app_folders(api, owner, [record]),
        "data": _data_places(api, record),
        "replaced": [] if is_clone(record) else replaced_files(api, owner, specs),
        "access": app_access(api, owner, name),
        "last_update": None if last_update is None else dataclasses.asdict(last_update),
    }


def _volumes(api: Client, owner: str, record: AppRecord) -> list[ShownVolume]:
    """Return an app's own volumes and the external ones of its newest release, by name."""
    names = set(record.volumes)
    if record.releases:
        names.update(record.releases[-1].external_volumes)
    named = [row for row in api.fetch(LIST_VOLUMES) if row["owner"] == owner and row["is_named"]]
    return sorted((row for row in named if row["name"] in names), key=lambda row: row["name"])


def summarise(record: AppRecord, vms: Sequence[ShownVm], *, resume: str = "", clone: CloneStatus | None = None) -> AppSummary:
    """Describe an app from its record and its VMs. `resume` is the result of `resume_command`."""
    vms = [vm for vm in vms if not is_one_off(vm)]
    history = app_history(record, resume=resume)
    current = _current_release(record)
    services = [_service(name, vms) for name in _service_names(current, vms)]
    ready_count = sum(service["state"] in _READY for service in services)
    if resume:
        state = INTERRUPTED
    elif history and history[-1]["outcome"] == Outcome.APPLYING:
        state = "deploying"
    elif not vms:
        state = "down"
    elif ready_count == len(services):
        is_incomplete = current is not None and current.outcome is Outcome.FAILED and not _works_as_released(current, vms)
        state = "degraded" if is_incomplete else "running"
    else:
        state = "stopped" if {service["state"] for service in services} <= {"stopped", "completed"} else "degraded"
    specs = [vm["spec"] for vm in vms]
    interruption: Interruption = {
        "resume": resume,
        "stopped_vms": [spec["name"] for spec in specs if spec.get("desired") == "stopped"],
        "stand_ins": [spec["name"] for spec in specs if spec.get("stands_in_for")],
    }
    return {
        "name": record.name,
        "owner": record.owner,
        "state": state,
        "interruption": interruption if resume else None,
        "ready_count": ready_count,
        "release": next((each for each in history if each["is_current"]), None),
        "newest_release": history[-1] if history else None,
        "services": services,
        "app_vm": next((_vm(vm) for vm in vms if is_app_vm(vm)), None),
        "clone": clone,
    }


def _service_names(current: AppRelease | None, vms: Sequence[ShownVm]) -> list[str]:
    """Return the services of the current release, then those that it has yet to deploy, then any other that has a VM."""
    names: list[str] = []
    if current is not None and current.outcome is not Outcome.REMOVED and current.services:
        names += [service.name for service in current.services if not service.spec.is_app_vm]
        names += current.pending_services or ()
    names += [service_of(vm) for vm in vms if not is_app_vm(vm)]
    return list(dict.fromkeys(names))


def members_of(app: AppSummary) -> list[MemberStatus]:
    """Return the app VM, if there is one, and the VMs and containers of all services."""
    members = [app["app_vm"]] if app["app_vm"] else []
    for service in app["services"]:
        members += service["vms"]
    return members


def app_history(record: AppRecord, *, resume: str = "") -> list[ReleaseStatus]:
    """Describe the kept releases, oldest first. `changes` compares each with the last one before it that was applied."""
    current = _current_release(record)
    history: list[ReleaseStatus] = []
    before: Mapping[str, ServiceRelease] | None = {} if record.releases and record.releases[0].number == 1 else None
    for release in record.releases:
        services = {service.name: service for service in release.services}
        is_interrupted = bool(resume) and release.outcome is Outcome.APPLYING
        # An older client has recorded it with stored names.
        reason = text_about_app(release.reason, record)
        history.append(
            {
                "number": release.number,
                "created_ms": release.created_ms,
                "outcome": INTERRUPTED if is_interrupted else release.outcome.value,
                "reason": f"resume it with: {resume}" if is_interrupted else reason,
                "rollback_of": release.rollback_of,
                "is_unattended": bool(release.is_unattended),
                "is_current": release is current,
                "changes": [] if before is None else _changes(before, services),
                "images": {name: service.spec.image for name, service in services.items() if not service.spec.is_app_vm},
            }
        )
        if release.outcome not in (Outcome.REVERTED, Outcome.FAILED):
            before = {} if release.outcome is Outcome.REMOVED else services
    return history


def _current_release(record: AppRecord) -> AppRelease | None:
    """The newest one that was not reverted."""
    return next((release for release in reversed(record.releases) if release.outcome is not Outcome.REVERTED), None)


def _works_as_released(release: AppRelease, vms: Sequence[ShownVm]) -> bool:
    """Whether every service has the release's image and configuration, and none keeps ending."""
    versions = {(service_of(vm), running_digest(vm["spec"]), vm["spec"].get("secrets", "")) for vm in vms}
    released: set[tuple[str, str, str]] = set()
    for service in release.services:
        released |= {(service.name, image, service.spec.secrets) for image in images_of(service.spec).values()}
    return versions <= released and not any(is_failing(vm["phase"], vm["reason"]) for vm in vms)


def _changes(before: Mapping[str, ServiceRelease], after: Mapping[str, ServiceRelease]) -> list[str]:
    """List what differs between two releases. An app VM follows its services, so it is listed only if nothing else is."""
    return _differences(_without_app_vm(before), _without_app_vm(after)) or _differences(before, after)


def _without_app_vm(services: Mapping[str, ServiceRelease]) -> dict[str, ServiceRelease]:
    return {name: service for name, service in services.items() if not service.spec.is_app_vm}


def _differences(before: Mapping[str, ServiceRelease], after: Mapping[str, ServiceRelease]) -> list[str]:
    changes = []
    for name, service in after.items():
        if (old := before.get(name)) is None:
            if not service.spec.is_app_vm:
                changes.append(f"+{name}")
        elif images_of(old.spec) != images_of(service.spec):
            changes.append(f"{name} (image)")
        elif msgspec.structs.replace(old, source=service.source) != service:
            changes.append(f"{name} (settings)")
    return changes + [f"-{name}" for name in _without_app_vm(before) if name not in after]


def _members(vms: Sequence[ShownVm], owner: str, name: str) -> list[ShownVm]:
    found = (vm for vm in vms if vm["owner"] == owner and app_of(vm) == name)
    return sorted(found, key=lambda vm: vm["spec"]["name"])


def _service(name: str, vms: Sequence[ShownVm]) -> ServiceStatus:
    """Describe a service, given all VMs of its app."""
    rows = [_vm(vm) for vm in vms if service_of(vm) == name]
    return {"name": name, "state": _service_state(rows), "vms": rows}


def _service_state(rows: Sequence[MemberStatus]) -> str:
    """Return the state of a service's first VM that is not ready. Stand-ins and standby replicas do not count."""
    states = [row["state"] for row in rows if not row["is_stand_in"] and row["phase"] != "standby"]
    if not states:
        return "stopped" if rows else "missing"
    for state in states:
        if state not in _READY:
            return state
    # A service is sleeping only if all of its VMs are.
    return next((state for state in states if state != SLEEPING), SLEEPING)


def _vm(vm: ShownVm) -> MemberStatus:
    spec, phase = vm["spec"], vm["phase"]
    exit_status = vm["status"].get("exit_status")
    state = shown_state(vm)
    health = ""
    has_service = spec.get("maintenance_generation", -1) != spec.get("generation")
    if has_service and spec.get("health") and phase in (*STARTING_PHASES, "running"):
        health = health_of(vm)
        state = "unhealthy" if health == "unhealthy" else state
    elif has_service and phase == "stopped" and spec.get("desired") == "running":
        if (spec.get("job") or {}).get("schedule"):
            state = "scheduled"
        elif exit_status == 0:
            state = "completed"
        else:
            state = phase
    warnings = list(vm.get("warnings") or ())
    if no_standby := vm.get("no_standby"):
        warnings.append(no_standby)
    return {
        "name": spec["name"],
        "vm_id": vm["vm_id"],
        "state": state,
        "phase": phase,
        "health": health,
        "reason": vm["reason"],
        "exit_status": exit_status,
        "node": vm["node"],
        "image": running_digest(spec),
        "image_name": spec["image_name"],
        "is_stand_in": bool(spec.get("stands_in_for")),
        "runs_in": app_vm_name(vm),
        "copies": vm.get("copies"),
        "use": vm.get("use"),
        "warnings": warnings,
    }
