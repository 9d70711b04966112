"""Finds VMs and services by the names that users give.

Names are unique only within an account, so the caller's own VM wins. `own_id` returns the caller's account, and is called only
if that matters. A service's name stands for its replicas, unless a VM has that name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from formation.api.vms import GET_VM, LIST_VMS, ShownVm
from formation.client.vms.condition import service_name
from formation.core.errors import ConflictError, NotFoundError, UnavailableError

if TYPE_CHECKING:
    from formation.client.node import Client

OwnId = Callable[[], str | None]
"""Returns None if the caller has no key."""


def find_vm(api: Client, wanted: str, own_id: OwnId, *, is_own_name: bool = False) -> ShownVm:
    """Find a VM by name, id or id prefix. With `is_own_name`, another account's VM is found only by its id.

    Raises:
      NotFoundError, ConflictError: no VM matches, or several do.
    """
    try:
        vm = api.fetch(GET_VM, wanted)
    except ConflictError:
        owner = own_id()
        own = [each for each in api.fetch(LIST_VMS) if (each["spec"]["name"], each["owner"]) == (wanted, owner)]
        if len(own) != 1:
            raise
        return own[0]
    if not {"vm_id", "spec", "status"} <= vm.keys():
        raise UnavailableError(f"{api.host} returned a malformed VM record", hint="check that it is a Formation node")
    if is_own_name and vm["spec"]["name"] == wanted and own_id() not in (None, vm["owner"]):
        raise NotFoundError(f"VM {wanted} belongs to another account", hint=f"to use it anyway, give its id: {vm['vm_id']}")
    return vm


def find_replicas(api: Client, service: str, own_id: OwnId) -> list[ShownVm]:
    """Return a service's replicas by number, if any. Raises ConflictError if the name matches only several other accounts."""
    vms = [vm for vm in api.fetch(LIST_VMS) if service and service_name(vm) == service]
    if len(owners := {vm["owner"] for vm in vms}) > 1:
        if (owner := own_id()) not in owners:
            raise ConflictError(f"{len(owners)} accounts have a service named {service}", hint="give the ids of its VMs")
        vms = [vm for vm in vms if vm["owner"] == owner]
    return sorted(vms, key=lambda vm: (vm["spec"]["replica"], vm["vm_id"]))


def find_vms(api: Client, names: Iterable[str], own_id: OwnId) -> list[ShownVm]:
    """Find VMs and the replicas of services. Unplaced replicas come first, because one would replace the first that stops."""
    found: dict[str, ShownVm] = {}
    for name in names:
        try:
            vms = [find_vm(api, name, own_id)]
        except NotFoundError:
            if not (vms := sorted(find_replicas(api, name, own_id), key=lambda vm: bool(vm["placement"]))):
                raise
        found |= {vm["vm_id"]: vm for vm in vms}
    return list(found.values())
