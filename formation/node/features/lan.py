"""Addresses of their own on the LAN for containers."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import trio

from formation.core.errors import FormationError
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.spec import VmRecord
from formation.core.spec.lan import is_on_host_network
from formation.net.access import AllowedAccess
from formation.net.lan.service import LanService
from formation.net.mesh import MeshService
from formation.net.service import NetService
from formation.node.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode
from formation.state.change_feed import Level
from formation.supervision import Task

# How soon placement learns that a laptop has changed between a cable and Wi-Fi.
CHECK_S = 30.0


def lan_feature(local: LocalNode, mesh: MeshService, net: NetService, advertiser: Advertiser) -> Feature:
    """Declare the feature."""
    containers = partial(_containers, local, net)
    net.lan = lan = LanService(mesh=mesh, access=net.access, containers=containers, vm_mbit=local.settings.vm_mbit)
    net.access.obstacles[LAN_ADDRESS] = lan.obstacle
    return Feature(
        name="LAN",
        host_tasks=[Task("LAN links", lan.run), Task("LAN check", partial(_advertise_obstacle, lan, net.access, advertiser))],
        problems=[partial(_problems, lan, net)],
    )


async def _advertise_obstacle(lan: LanService, access: AllowedAccess, advertiser: Advertiser) -> None:
    while True:
        changed, before = access.changed, access.labels
        access.unusable = {LAN_ADDRESS} if await lan.obstacle() else set()
        if access.labels != before:
            # The change is stored, and takes effect when there is a quorum.
            with suppress(FormationError):
                await advertiser.publish_change(what="this node's link to the LAN has changed")
        with trio.move_on_after(CHECK_S if any(LAN_ADDRESS in each for each in access.by_app.values()) else math.inf):
            await changed.wait()


def _containers(local: LocalNode, net: NetService) -> Iterator[VmRecord]:
    for lease in net.leases():
        record = local.state.view.vm(lease.vm_id, Level.OBSERVED) if lease.app_vm_id else None
        if record is not None and record.placement is not None and record.placement.node_id == local.node_id:
            yield record


def _problems(lan: LanService, net: NetService) -> Iterator[Problem]:
    """The host network has a fallback, so a machine that can never give it an address, as on Wi-Fi, is no problem."""
    for record in {each.vm_id: each for each in lan.holders.values()}.values():
        status, name = record.status.lan, record.spec.name
        is_expected = record.vm_id in lan.attempted or not is_on_host_network(record.spec)
        if status and status.problem and is_expected and net.access.allows(record, LAN_ADDRESS):
            cause, _, hint = status.problem.partition("; ")
            text = f"{name} has no address on the LAN: {cause}"
            yield Problem(
                kind="lan",
                subject=record.vm_id,
                text=text,
                hint=hint,
                account=record.owner,
                app=record.spec.app_name,
                is_expected=True,
            )
