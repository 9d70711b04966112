"""Addresses of their own on the LAN for containers."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from formation.core.model.access import LAN_ADDRESS
from formation.core.spec import VmRecord
from formation.core.spec.lan import is_on_host_network
from formation.net.lan.service import LanService
from formation.net.mesh import MeshService
from formation.net.service import NetService
from formation.node.feature import Feature
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode
from formation.state.change_feed import Level
from formation.supervision import Task


def lan_feature(local: LocalNode, mesh: MeshService, net: NetService) -> Feature:
    """Declare the feature."""
    containers = partial(_containers, local, net)
    net.lan = lan = LanService(mesh=mesh, access=net.access, containers=containers, vm_mbit=local.settings.vm_mbit)
    net.access.obstacles[LAN_ADDRESS] = lan.obstacle
    return Feature(name="LAN", host_tasks=[Task("LAN links", lan.run)], problems=[partial(_problems, lan, net)])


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
            yield Problem(kind="lan", subject=record.vm_id, text=text, hint=hint, account=record.owner, is_expected=True)
