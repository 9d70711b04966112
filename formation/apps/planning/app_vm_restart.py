"""Decides whether a new definition restarts an app VM, and with it all of its services. Pure.

A node restarts the VM by itself if it cannot add a host directory, so a wrong prediction costs no service its data.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from formation.apps.planning.changes import needs_restart
from formation.apps.planning.observed import Observed, ObservedVm
from formation.apps.planning.origins import planned_origins
from formation.apps.planning.steps import Target
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.own_names import Origins
from formation.core.share import ShareSpec
from formation.core.spec import VmSpec
from formation.core.spec.app_vm import why_shares_need_boot


def why_app_vm_restarts(vm: ObservedVm, wanted: VmSpec, target: Target, observed: Observed) -> str:
    """Return why an app VM must restart to get the wanted definition; empty if it need not."""
    has = vm.spec
    if needs_restart(replace(has, shares=wanted.shares), wanted):
        return "its image or its settings change"
    if has.shares == wanted.shares:
        return ""
    if why := why_shares_need_boot(has, wanted.shares):
        return why
    if vm.node_id not in observed.share_adding_nodes:
        return "only QEMU, with version 0.5.0 on all nodes, adds a host directory to a running VM"
    # Until the next boot, a new one takes the slot of a volume.
    if len(wanted.volumes) + len(wanted.shares) > APP_VM_VOLUME_COUNT_MAX:
        return "it may have no slot for a further host directory"
    origins = planned_origins(target, observed)
    if any(_changes_server(share, has.shares, origins) for share in wanted.shares if share not in has.shares):
        return "a new host directory contains another one, or is writable inside a read-only one"
    return ""


def _changes_server(new: ShareSpec, present: Iterable[ShareSpec], origins: Origins) -> bool:
    """Folders that overlap have one server, whose root and writable parts are fixed; see `vmm.devices.folders.layout`."""
    path = origins.get(new.name, new.name)
    paths = {share: origins.get(share.name, share.name) for share in present}
    if around := [share for share, other in paths.items() if path.startswith(f"{other}/")]:
        return not new.is_read_only and all(share.is_read_only for share in around)
    return any(other.startswith(f"{path}/") for other in paths.values())
