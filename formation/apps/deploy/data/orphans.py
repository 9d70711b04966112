"""Asks before a service starts without data that a node still has, but whose record the cluster has lost.

The owner decides, because the only evidence is that node's word.
"""

from __future__ import annotations

from collections.abc import Iterator

from formation.apps.engine.session import AppSession
from formation.apps.planning.contents import named_volumes_of
from formation.apps.planning.observed import Observed
from formation.apps.planning.origins import planned_origins
from formation.apps.planning.steps import Target
from formation.client.volumes import Volumes
from formation.core.own_names import own_volume


def orphan_questions(session: AppSession, target: Target, observed: Observed, *, shown: Target | None = None) -> Iterator[str]:
    """Yield a question for each such volume, except those of a target that was already `shown`."""
    names = {*target.volumes, *target.external_volumes}
    names -= named_volumes_of(vm.spec for vm in observed.vms.values() if vm.is_up)
    if shown:
        names -= {*shown.volumes, *shown.external_volumes}
    if not names:
        return
    orphans = Volumes(session.api, lambda: session.signer).orphans()
    if not orphans:
        return
    known = {row["name"]: row for row in session.volumes()}
    for name in sorted(names):
        volume = known.get(name)
        found = [row for row in orphans if name in row["disks"]]
        if any(volume and row["id"] == volume["disk_id"] for row in found):
            continue
        # Beside a volume with data, a file without a VM is one that the owner has replaced.
        found = [row for row in found if row["vm_id"] or not (volume and volume["node_id"])]
        if found and found[0]["written_ms"] > (volume["written_ms"] if volume else 0):
            first = f"formation vm delete {volume['vm']} && " if volume and volume["vm_id"] else ""
            yield (
                f"volume {own_volume(name, planned_origins(target, observed))} would start without data "
                f"on {found[0]['node']} that the cluster has forgotten "
                f"(see formation disk list; to use it, first run: {first}"
                f"formation volume recover {name} --disk {found[0]['id']})"
            )
