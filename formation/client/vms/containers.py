"""Presents a container as the VM that scripts expect a service to be. Pure, and quick to import."""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from formation.api.vms import ShownVm
from formation.client.vms.condition import app_of, label_of
from formation.core.errors import ConflictError
from formation.core.own_names import own_name


def is_app_vm(vm: ShownVm) -> bool:
    """Whether a VM runs an app's services as containers."""
    return bool(vm["spec"].get("is_app_vm"))


def app_vm_name(vm: ShownVm) -> str:
    """Return the name of a container's app VM; empty for a VM."""
    return vm["app_vm"]["name"] if "app_vm" in vm else ""


def with_inherited(vm: ShownVm) -> ShownVm:
    """Return a container's record with the volumes, snapshots and policies that it has through its app VM."""
    if (app_vm := vm.get("app_vm")) is None:
        return vm
    return cast("ShownVm", {**vm, "spec": {**vm["spec"], **app_vm["spec"]}, "status": {**vm["status"], **app_vm["status"]}})


def check_has_no_containers(vm: ShownVm, staying: Iterable[ShownVm]) -> None:
    """Raise `ConflictError` if the deletion of a VM would leave containers without it."""
    if names := sorted(label_of(each) for each in staying if each["spec"].get("runs_in_id") == vm["vm_id"]):
        raise ConflictError(
            f"cannot delete {own_name(label_of(vm))}: it still runs {', '.join(map(own_name, names))}",
            hint=f"delete those first, or remove the whole app and keep its volumes: formation down -p {app_of(vm)}",
        )
