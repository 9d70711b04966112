"""Finds the services that cannot join an app VM, for reasons that only their images or the cluster show. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from formation.apps.planning.changes import fixed_ports, fixed_ports_of
from formation.apps.planning.contents import shared_mounts, volumes_of
from formation.apps.planning.observed import Observed, service_of
from formation.compose.definition import AppDefinition
from formation.compose.mapping import file_server
from formation.compose.names import vm_name
from formation.core.app import SERVICE_COUNT_MAX, volume_paths
from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX, APP_VM_VOLUME_COUNT_MAX
from formation.core.model.workload.member import DEPENDENCY_COUNT_MAX
from formation.core.spec import VmSpec
from formation.core.spec.architectures import architecture_of, images_of
from formation.core.spec.containers import why_needs_vm
from formation.core.spec.definition import replicas_of
from formation.core.spec.merged_settings import PLACEMENT_KEYS, merged

OWN_INIT = "its image has its own init system"


def why_cannot_join(spec: VmSpec, others: Sequence[VmSpec], architecture: str) -> str:
    """Return why a service cannot run in one VM with these others; empty if it can."""
    specs = [*others, spec]
    volumes = volumes_of(specs)
    shares: set[str] = set()
    for each in specs:
        shares.update(share.name for share in each.shares)
    ports = fixed_ports(spec) & fixed_ports_of(others)
    is_misplaced = any(_disagree_on(key, specs) for key in PLACEMENT_KEYS)
    count = sum(len(replicas_of(each)) for each in specs)
    obstacles = (
        (count > SERVICE_COUNT_MAX, f"an app VM has at most {SERVICE_COUNT_MAX} services and replicas"),
        (architecture not in images_of(spec), f"its image is not for linux/{architecture}"),
        (len(volumes) > APP_VM_VOLUME_COUNT_MAX, f"an app VM has at most {APP_VM_VOLUME_COUNT_MAX} volumes"),
        (len(shares) > APP_VM_SHARE_COUNT_MAX, f"an app VM has at most {APP_VM_SHARE_COUNT_MAX} host directories"),
        (ports, f"another service also publishes port {min(ports, default='')}"),
        (is_misplaced, "it needs another node than the other services"),
        (len(spec.depends_on) >= DEPENDENCY_COUNT_MAX, f"it has {DEPENDENCY_COUNT_MAX} dependencies"),
    )
    return why_needs_vm(spec) or next((text for applies, text in obstacles if applies), "")


def _disagree_on(key: str, specs: Sequence[VmSpec]) -> bool:
    """Whether no value of a setting suits all of these services."""
    return merged(key, [getattr(spec, key) for spec in specs]) is None


def find_obstacles(app: AppDefinition, specs: Mapping[str, VmSpec], observed: Observed) -> dict[str, str]:
    """Return the reason for each of an app's containers that needs its own VM. `specs` are those of `release_service`."""
    if app.app_vm is None or app.app_vm.name not in specs:
        return {}
    deployed = {service_of(vm.spec): vm.spec for vm in observed.members() if vm.spec.runs_in}
    joined = [spec for name, spec in deployed.items() if name in app.inactive_services]
    reasons = {each.name: each.grouping.reason for each in app.services if each.container and each.name in specs}

    def rank(name: str) -> tuple[bool, bool, str]:
        """Those that share go first, and then those that need nothing new."""
        old, new = deployed.get(name), specs[name]
        is_unchanged = old is not None and (volume_paths(old), old.shares) == (volume_paths(new), new.shares)
        return not reasons[name], not is_unchanged, name

    found = {}
    for name in sorted(reasons, key=rank):
        why = why_cannot_join(specs[name], joined, architecture_of(specs[app.app_vm.name]))
        if not why and not observed.members(name):
            why = _why_data_is_apart(specs[name], joined, observed)
        if why:
            found[name] = why
        else:
            joined.append(specs[name])
    return found


def unbound_services(app: AppDefinition, observed: Observed) -> dict[str, str]:
    """Return the new containers that could have their own VMs, with the reason to give if only that lets the app fit.

    Those that share a volume would need a file server, so they come last, and only in an app that has no data yet.
    """
    new = {each.name: each.grouping for each in app.services if each.container and not observed.members(each.name)}
    names = [name for name, grouping in new.items() if not grouping.reason]
    if not (names or observed.releases):
        names = [name for name, grouping in new.items() if grouping.required_vm is None]
    return dict.fromkeys(names, "no node can take it together with the other services")


def _why_data_is_apart(spec: VmSpec, others: Sequence[VmSpec], observed: Observed) -> str:
    """A new service may find data that another node has, or that `backup restore` has put into a VM outside the app."""
    restored = {name: vm.node_id for name, vm in observed.vms.items() if vm.spec.app is None}
    server = vm_name(observed.name, file_server.NAME)
    if shared_mounts(spec) and server in restored:
        return f"it takes over the volumes of the VM {server}"

    def homes_of(service: VmSpec) -> set[str]:
        return {restored.get(service.name, ""), *map(observed.home_of, volume_paths(service))} - {""}

    own = homes_of(spec)
    homes: set[str] = set()
    for other in others:
        homes |= homes_of(other)
    if own and len(own | homes) > max(1, len(homes)):
        return "its data is on another node than that of the other services"
    return ""
