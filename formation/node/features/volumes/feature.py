"""Volumes, and the disks that no VM uses."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import chain

from formation.core.own_names import own_name
from formation.core.units import format_size
from formation.node.feature import Feature, Findings
from formation.node.features.volumes.api import VolumeRecords
from formation.node.features.volumes.disks import DiskApi
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.findings import grouped, some_names
from formation.node.owner.problem import DELAY_S, Problem
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews
from formation.vmm.disks.mirrors.service import Mirrors
from formation.vmm.disks.sets import DiskSets
from formation.vmm.service.use import Uses

# The next copy comes first, or the retry of the backup.
PASSING_DELAY_S = 600.0


def disks_feature(local: LocalNode, disk_sets: DiskSets, vm_views: VmViews, uses: Uses, mirrors: Mirrors) -> Feature:
    """Declare the feature."""
    api = DiskApi(local, disk_sets)
    api.serve()
    return Feature(
        name="disks",
        routes=[*api.routes(), *VolumeRecords(local, vm_views, uses).routes()],
        problems=[partial(_stuck_volumes, local, disk_sets), partial(_unprotected_folders, mirrors)],
        probes=[partial(_probe, disk_sets)],
        checks=[partial(_detached_volumes, local), partial(_full_disks, local, vm_views, uses)],
    )


def _stuck_volumes(local: LocalNode, disks: DiskSets) -> Iterator[Problem]:
    """Report the detached volumes whose data has stopped arriving. A VM reports its own disks."""
    for disk_id in disks.retention.origins:
        progress = disks.live.progress_in(disks.retention.folders.path(disk_id))
        if progress is not None and progress.problem and (volume := disks.volume_in(disk_id)):
            yield Problem(
                kind="copy",
                subject=volume.volume_id,
                text=f"volume {local.own_volume(volume.name, volume.owner)} has only a part of its data: {progress.problem}",
                hint="if that cannot be fixed, give up the new writes and restore a backup: formation backup list",
                account=volume.owner,
            )


def _unprotected_folders(mirrors: Mirrors) -> Iterator[Problem]:
    for record, finding in mirrors.findings():
        app = record.spec.app.app if record.spec.app else ""
        yield Problem(
            kind="folder-copy",
            subject=f"{record.vm_id}/{finding.path}",
            text=f"the host folder {finding.path} of {app} {finding.text}",
            hint=finding.hint,
            account=record.owner,
            app=app,
            delay_s=PASSING_DELAY_S if finding.may_pass else DELAY_S,
        )


async def _probe(disk_sets: DiskSets) -> Findings:
    return {"retained disks": await _retained(disk_sets)}


async def _retained(disks: DiskSets) -> Finding:
    sets = [one for one in await disks.list() if not disks.volume_in(one.id)]
    if not sets:
        return ok("none on this node")
    size = format_size(sum(one.size_bytes for one in sets))
    text = f"this node keeps {size} that no VM uses, from: {some_names(own_name(one.name) or one.id for one in sets)}"
    return Finding(Mark.WARN, text, fix="formation disk list; then recover, export or remove them")


def _detached_volumes(local: LocalNode) -> dict[str, Finding]:
    """Assess the copies of detached volumes. A cluster that has none gets no finding."""
    view = local.state.view
    own = (one for one in view.volumes() if local.household.includes(one.owner))
    volumes = [one for one in own if one.disk_id and not (one.taken_ms or one.is_removed)]
    points = ((one, view.volume_point(one)) for one in volumes)
    names = [
        local.own_volume(one.name, one.owner)
        for one, point in points
        if point is None or point.taken_ms < one.written_ms or (one.written_ms and not set(point.holders) - {one.node_id})
    ]
    if not names:
        return {"volumes": ok("every detached volume has a current copy")} if volumes else {}
    text = f"these detached volumes have no current copy on another node: {some_names(names)}"
    return {"volumes": Finding(Mark.WARN, text, fix="attach each to a VM that has copies; see formation volume show")}


def _full_disks(local: LocalNode, vm_views: VmViews, uses: Uses) -> dict[str, Finding]:
    """Assess the space on VMs' disks. There is no finding until one has been measured."""
    vms = local.household_vms()
    problems = list(chain.from_iterable(map(vm_views.full_disks, vms)))
    if problems:
        return {"VM disks": grouped(problems, more="formation ps")}
    count = sum(len(use.disks) for use in map(uses.of, vms) if use is not None)
    return {"VM disks": ok(f"{count} measured, and all have space")} if count else {}
