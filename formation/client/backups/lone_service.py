"""Turns one service in a point of an app VM into a VM of its own. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from formation.api.backups import ShownBackups, ShownPoint
from formation.backup.attachment import Attachment, StoredContainer
from formation.client.backups.new_vm import NewVm
from formation.core.errors import NotFoundError
from formation.core.spec import VmSpec
from formation.core.spec.containers import check_may_run_alone
from formation.core.spec.layout import options_of
from formation.core.spec.service_backups import lone_spec


def find_service(attachment: Attachment, backups: ShownBackups, point: ShownPoint, wanted: str) -> StoredContainer | None:
    """Return the service that a restore means; None: the point's VM itself. Raises `NotFoundError`."""
    if named := attachment.container(wanted or backups["name"]):
        return named
    if not wanted and "app_vm" not in backups:
        return None
    if not wanted and (renamed := next((each for each in attachment.containers if each.vm_id == backups["set_id"]), None)):
        return renamed
    names = ", ".join(each.spec.name for each in attachment.containers)
    raise NotFoundError(
        f"point {point['number']} has no definition of a service {(wanted or backups['name'])[:64]}",
        hint=f"choose another point, or one of these with --service: {names}" if names else "choose another point",
    )


def plan_lone_service(container: StoredContainer, attachment: Attachment, plan: Callable[[VmSpec, bytes], NewVm]) -> NewVm:
    """Plan a VM with a container's definition and files. `plan` does that for a VM's definition and secrets."""
    check_may_run_alone(container.spec)
    planned = plan(replace(lone_spec(container.spec, attachment.spec), root_of=container.vm_id), container.secrets)
    return dataclasses.replace(planned, changes=(*_differences(container), *planned.changes))


def _differences(container: StoredContainer) -> Iterator[str]:
    if not container.vm_id:
        yield "its container was already deleted, so it gets its volumes, but not its changes to the image's files"
    options = options_of(container.spec)
    if options.lan and options.lan.links:
        yield "it has no address of its own on the LAN"
    for other in sorted({options.pid_of, options.ipc_of} - {""}):
        yield f"it no longer shares a namespace with {other}"
