"""Runs the service that gives containers their own addresses on the LAN, and reports its problems."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import trio

from formation.core.errors import FormationError
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.model.workload.host.lan import LanProblem, decode_problem
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.core.spec.lan import is_on_host_network
from formation.net.access import AllowedAccess
from formation.net.lan.service import LanService
from formation.node.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.owner.problem import Problem
from formation.supervision import Task

# How soon placement learns that a laptop has changed between a cable and Wi-Fi.
CHECK_S = 30.0


def lan_feature(lan: LanService, access: AllowedAccess, advertiser: Advertiser) -> Feature:
    """Declare the feature."""
    return Feature(
        name="LAN",
        host_tasks=[Task("LAN links", lan.run), Task("LAN check", partial(_advertise_obstacle, lan, access, advertiser))],
        problems=[partial(_problems, lan, access)],
    )


async def _advertise_obstacle(lan: LanService, access: AllowedAccess, advertiser: Advertiser) -> None:
    """Keep placement informed of whether this host can open links. The host is polled only while an app may have one."""
    while True:
        changed, labels_before = access.changed, access.labels
        obstacle = await lan.obstacle()
        access.unusable = set() if obstacle is None else {LAN_ADDRESS}
        if access.labels != labels_before:
            # The change is stored, and takes effect when there is a quorum.
            with suppress(FormationError):
                await advertiser.publish_change(what="this node's link to the LAN has changed")
        is_allowed = any(LAN_ADDRESS in permissions for permissions in access.by_app.values())
        with trio.move_on_after(CHECK_S if is_allowed else math.inf):
            await changed.wait()


def _problems(lan: LanService, access: AllowedAccess) -> Iterator[Problem]:
    """The host network has a fallback, so a machine that can never give it an address, as on Wi-Fi, is no problem."""
    holders = {holder.vm_id: holder for holder in lan.holders.values()}
    for record in holders.values():
        status = record.status.lan
        if not status or not status.problem:
            continue
        should_have_address = record.vm_id in lan.attempted or not is_on_host_network(record.spec)
        if should_have_address and access.allows(record, LAN_ADDRESS):
            yield _missing_address(record, decode_problem(status.problem))


def _missing_address(record: VmRecord, problem: LanProblem) -> Problem:
    return Problem(
        kind="lan",
        subject=record.vm_id,
        text=f"{own_name(record.spec.name)} has no address on the LAN: {problem.cause}",
        hint=problem.hint,
        account=record.owner,
        app=record.spec.app_name,
        is_expected=True,
    )
