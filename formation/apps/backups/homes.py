"""Chooses the node for each volume of a restore."""

from __future__ import annotations

from msgspec.structs import replace

from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.core.errors import (
    ConflictError,
)
from formation.core.model.restriction import permits
from formation.core.share import is_folder, lacking_share, offer_command
from formation.core.spec import Cordon
from formation.core.spec.architectures import image_fields, suits


def choose_nodes(session: AppSession, target: Target, observed: Observed, here: str, architecture: str) -> dict[str, str]:
    """Keep each volume on its node. Otherwise prefer the connected one, which needs no second transfer."""
    nodes = [row for row in session.nodes() if row["live"] and row["hypervisor"] and row["cordon"] == Cordon.OPEN]
    free = {row["node_id"]: row["capacity"]["memory_mib"] - row["promised"]["memory_mib"] for row in nodes}
    homes: dict[str, str] = {}
    placed = (each for each in target.services if not each.spec.runs_in)
    for service in sorted(placed, key=lambda each: -each.spec.reserved().memory_mib):
        spec, needs_mib = service.spec, service.spec.reserved().memory_mib
        if service.name in target.untouched:
            spec = replace(spec, **image_fields({architecture: spec.image}))
        usable = [
            one
            for one in free
            if permits(spec.only_on, one)
            and suits(spec, observed.node_labels.get(one, {}))
            and not lacking_share(spec.shares, observed.node_labels.get(one, {}), owner=session.owner)
        ]
        if not usable and (paths := ", ".join(share.path for share in spec.shares if is_folder(share))):
            raise ConflictError(
                f"cannot restore {session.name}: the node of {service.name} is closed, or offers no host folder for {paths}",
                hint=f"run this there, with --write if it writes: {offer_command('PATH', session.owner, is_read_only=True)}",
            )
        if not usable:
            raise ConflictError(
                f"cannot restore {session.name}: no open node can run {service.name}", hint="formation node list"
            )
        present = {observed.volumes[name].node_id for name in spec.named_volumes if name in observed.volumes}
        node_id = max((one in present, free[one] >= needs_mib, one == here, one) for one in usable)[-1]
        free[node_id] -= needs_mib if spec.named_volumes and node_id not in present else 0
        homes |= dict.fromkeys(spec.named_volumes, node_id)
    return homes
