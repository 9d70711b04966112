"""What the `vm` commands do for named volumes: look them up, and copy their last writes before their VM is deleted."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from formation.api.vms import ShownVm
from formation.cli.framework.context import Cli
from formation.client.vms.condition import STARTING_PHASES, copy_count, label_of
from formation.core.errors import FormationError, UsageError
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.client.volumes import Volumes

_DOCKER_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")


def volumes_of(cli: Cli) -> Volumes:
    """Return the client for volumes."""
    from formation.client.volumes import Volumes

    return Volumes(cli.client, cli.signer)


def new_volume_name(given: str, project: str = "") -> str:
    """Return the name for a new volume. One of Docker's becomes the name under which an app will look for the volume.

    Args:
      project: by default that of this directory. Only a project tells where its name ends in the names of its own volumes.
    """
    from formation.compose import names
    from formation.compose.load.project import load_project
    from formation.core.event.apps import check_volume_names

    if not _DOCKER_NAME.fullmatch(given):
        return given
    with suppress(UsageError):
        check_volume_names([given])
        return given
    with suppress(UsageError):
        model = load_project(directory=Path.cwd(), name=project, environ=os.environ)
        named = {node.value_at("name") or key for key, node in model.section("volumes").items()}
        project = "" if given in named else model.name
    if project and given.startswith(f"{project}_"):
        return names.volume_name(names.app_label(project) + given.removeprefix(project))
    return names.volume_name(given)


def named_volumes(vm: ShownVm) -> list[str]:
    """Return the names of a VM's named volumes."""
    return vm["spec"].get("named_volumes", [])


def take_last_point(cli: Cli, vm: ShownVm, *, stop: Callable[[], object]) -> None:
    """Stop a VM that has named volumes and copies, and take a point, which no node can do once the VM is deleted.

    A failure is only reported: the volumes keep their data either way.
    """
    from formation.client.backups.api import Backups
    from formation.core.model.copies import RESTORING

    has_ended = vm["phase"] == "stopped" or vm["status"].get("exit_status") is not None
    can_stop = has_ended or vm["phase"] in ("running", "paused", *STARTING_PHASES)
    if not (named_volumes(vm) and copy_count(vm) and can_stop and vm["status"]["has"]):
        return
    if "copies" in vm and vm["copies"]["activity"] == RESTORING:
        cli.out.warn(f"{own_name(label_of(vm))} is not backed up, because its data is still arriving")
        return
    cli.out.remark(f"Copying the last writes to the named volumes of {own_name(label_of(vm))}.")
    try:
        if not has_ended:
            stop()
        Backups(cli.client, cli.signer).take_point(vm["vm_id"])
    except FormationError as exc:
        cli.out.warn(f"their copy may lack the last writes: {exc.message}")
