"""Chooses the nodes on which a clone runs.

A clone's node gets the app's secrets and the keys of its points. So it is one of the app's own nodes, a standby that has those
keys already, or a node that the caller vouches for. A node that merely stores encrypted copies is none of these.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from formation.api.volumes import ShownVolume
from formation.apps.backups.adaptation import restriction
from formation.apps.clones.target import clone_target
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.session import AppSession
from formation.apps.engine.urls import node_ports
from formation.apps.planning.conflicts import find_conflicts
from formation.apps.planning.observed import Observed, ObservedVm
from formation.apps.planning.steps import Target
from formation.client.copies import get_set
from formation.core.app import ServiceRelease
from formation.core.errors import ConflictError
from formation.core.model.restriction import permits
from formation.core.own_names import own_name
from formation.core.share import NODE_ID_LABEL
from formation.core.units import GIB, MIB, format_size

BESIDE_ORIGINAL = ""
"""In place of a node's id: each VM runs on the node of its original."""


class NoRoomError(ConflictError):
    """No node that may have a clone can run it."""


def standbys(session: AppSession, observed: Observed) -> list[str]:
    """Return the nodes that could take over all of an app's data."""
    found = []
    for vm in observed.members():
        if vm.spec.named_volumes:
            holders = newest_copy_holders(session, vm) if vm.spec.failover_s else set()
            found.append(holders - {vm.node_id})
    return sorted(set.intersection(*found)) if found else []


def newest_copy_holders(session: AppSession, vm: ObservedVm) -> set[str]:
    """Return the ids of the nodes that hold a copy of a VM's newest point."""
    points = get_set(session.api, vm.record.vm_id).points if vm.has_points else ()
    return set(points[-1].copy_holders) if points else set()


def with_present_restrictions(target: Target, observed: Observed) -> Target:
    """Add the restrictions that the owner has given to the app's VMs by hand."""
    services = []
    for service in target.services:
        only_on = restriction(service, target.services, observed)
        services.append(replace(service, spec=replace(service.spec, only_on=only_on)))
    return dataclasses.replace(target, services=tuple(services))


def stored_bytes(volumes: Iterable[ShownVolume]) -> dict[str, int]:
    """Return the space that each volume takes, as far as its node has reported it."""
    sizes_bytes = {}
    for row in volumes:
        use = row.get("use")
        sizes_bytes[row["name"]] = use["stored_bytes"] if use else row["used_mib"] * MIB
    return sizes_bytes


def choose_homes(
    session: AppSession,
    observed: Observed,
    target: Target,
    nodes: Sequence[str],
    *,
    sizes_bytes: Mapping[str, int],
    fixed: Mapping[str, str] | None = None,
) -> dict[str, str]:
    """Return the node for each service of a clone that is a VM.

    Args:
      session: that of the clone. All other arguments are in terms of the original.
      nodes: tried in this order.
      sizes_bytes: the data that the volumes are yet to bring.
      fixed: the nodes of the volumes that are in place already.

    Raises:
      NoRoomError: the clone fits on none of them.
      ConflictError: the name of one of its VMs is taken.
    """
    _check_names(session, clone_target(session.name, target))
    vms = [each for each in target.services if not each.spec.runs_in]
    here = node_ports(session.api)["node_id"]
    reasons = []
    for node_id in dict.fromkeys(nodes):
        homes = {each.name: _bound_node(each, fixed or {}) or node_id or _beside(each, observed, here) for each in vms}
        reason = _why_unfit(session, target, homes) or _why_too_large(session, vms, homes, sizes_bytes)
        if not reason:
            return homes
        reasons.append(reason)
    raise NoRoomError(
        f"there is no room for a clone of {observed.name}: {'; '.join(dict.fromkeys(reasons))}",
        hint="remove another clone or stop a VM; formation app list and formation node list show them",
    )


def _check_names(session: AppSession, clone: Target) -> None:
    for problem in find_conflicts(clone, clone.services, session.observe()):
        raise ConflictError(
            f"cannot create {own_name(session.name)}: {problem.message}", hint="choose another name, or rename that VM"
        )


def _bound_node(service: ServiceRelease, fixed: Mapping[str, str]) -> str:
    required = service.spec.require.get(NODE_ID_LABEL, "")
    return next((fixed[name] for name in service.spec.named_volumes if name in fixed), required)


def _beside(service: ServiceRelease, observed: Observed, here: str) -> str:
    spec = service.spec
    others = (vm.node_id for vm in (*observed.members(service.name), *observed.members()))
    candidates = (*map(observed.home_of, spec.named_volumes), *others, *map(observed.home_of, observed.own_volumes))
    return next(each for each in (*candidates, here, *spec.only_on) if each and permits(spec.only_on, each))


def _why_unfit(session: AppSession, target: Target, homes: Mapping[str, str]) -> str:
    plan, _ = plan_with_placement(session, clone_target(session.name, target, homes=homes), session.observe())
    return plan.problems[0].message if plan.problems else ""


def _why_too_large(
    session: AppSession, vms: Sequence[ServiceRelease], homes: Mapping[str, str], sizes_bytes: Mapping[str, int]
) -> str:
    """Name a node that lacks the space for the data; empty if none does. Placement counts growing volumes as empty."""
    needed_bytes = Counter[str]()
    for each in vms:
        needed_bytes[homes[each.name]] += sum(sizes_bytes.get(name, 0) for name in each.spec.named_volumes)
    for node in session.nodes():
        free_bytes = max(0, node["capacity"]["disk_gib"] - node["promised"]["disk_gib"]) * GIB
        size_bytes = needed_bytes[node["node_id"]]
        if size_bytes > free_bytes:
            return f"its data takes {format_size(size_bytes)}, and {node['name']} has {format_size(free_bytes)} free"
    return ""
