"""Chooses the node for each volume of a restore."""

from __future__ import annotations

from msgspec.structs import replace

from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.core.app import ServiceRelease
from formation.core.errors import ConflictError
from formation.core.model.restriction import permits
from formation.core.share import is_folder, lacking_share, offer_command
from formation.core.spec import Cordon, VmSpec
from formation.core.spec.architectures import image_fields, suits


def choose_nodes(session: AppSession, target: Target, observed: Observed, here: str, architecture: str) -> dict[str, str]:
    """Return the id of the node for each volume of a target, or raise `ConflictError` if a service could run nowhere.

    A volume stays on its node. Otherwise it prefers the connected one, `here`, which needs no second transfer.
    """
    free_mib = _free_memory_mib(session)
    vms = [each for each in target.services if not each.spec.runs_in]
    homes: dict[str, str] = {}
    for service in sorted(vms, key=lambda each: each.spec.reserved().memory_mib, reverse=True):
        spec = service.spec
        needs_mib = spec.reserved().memory_mib
        if service.name in target.untouched:
            spec = replace(spec, **image_fields({architecture: spec.image}))
        usable = [node_id for node_id in free_mib if _can_run(spec, node_id, observed, session.owner)]
        if not usable:
            raise _no_node_error(session, service)
        present = {observed.volumes[name].node_id for name in spec.named_volumes if name in observed.volumes}
        ranks = {node_id: (node_id in present, free_mib[node_id] >= needs_mib, node_id == here, node_id) for node_id in usable}
        best = max(ranks, key=ranks.__getitem__)
        if spec.named_volumes and best not in present:
            free_mib[best] -= needs_mib
        homes |= dict.fromkeys(spec.named_volumes, best)
    return homes


def _free_memory_mib(session: AppSession) -> dict[str, int]:
    """Return the memory that is left on each node that accepts VMs."""
    free_mib = {}
    for row in session.nodes():
        if row["live"] and row["hypervisor"] and row["cordon"] == Cordon.OPEN:
            free_mib[row["node_id"]] = row["capacity"]["memory_mib"] - row["promised"]["memory_mib"]
    return free_mib


def _can_run(spec: VmSpec, node_id: str, observed: Observed, owner: str) -> bool:
    labels = observed.node_labels.get(node_id, {})
    return permits(spec.only_on, node_id) and suits(spec, labels) and not lacking_share(spec.shares, labels, owner=owner)


def _no_node_error(session: AppSession, service: ServiceRelease) -> ConflictError:
    if paths := ", ".join(share.path for share in service.spec.shares if is_folder(share)):
        return ConflictError(
            f"cannot restore {session.name}: the node of {service.name} is closed, or offers no host folder for {paths}",
            hint=f"run this there, with --write if it writes: {offer_command('PATH', session.owner, is_read_only=True)}",
        )
    return ConflictError(f"cannot restore {session.name}: no open node can run {service.name}", hint="formation node list")
