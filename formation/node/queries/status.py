"""Builds the response of `GET /v1/status`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import trio

from formation import __version__
from formation.api.home_address import ShownHomeAddress
from formation.api.node import Host, Status, Trouble
from formation.core.model.trial_period import show_period
from formation.core.quorum import byzantine_count_max, offline_count_max
from formation.node.queries.drills import list_drills
from formation.node.queries.local import LocalNode
from formation.node.queries.members import committee_tolerance, stranded_vms, voters_in_sight
from formation.node.queries.probes.survey import Survey
from formation.node.queries.sole_backups import sole_backups
from formation.node.queries.vms import VmViews


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusReport:
    """Summarises this node and its cluster."""

    local: LocalNode
    vm_views: VmViews
    survey: Survey
    host_report: Callable[[], dict[str, Any]]
    home_addresses: Callable[[str], list[ShownHomeAddress]]
    warnings: Callable[[str], list[Trouble]]
    """Returns a viewer's problems in all features, followed by their advice."""

    def summary(self, viewer: str = "") -> Status:
        """Return a summary of the node, cluster, state, host and VMs, with warnings."""
        local = self.local
        state = local.state.status()
        is_household = not viewer or local.household.includes(viewer)
        phases = [(vm, self.vm_views.phase(vm)[0]) for vm in local.state.view.vms()]
        return {
            "node": {
                "id": local.node_id,
                "name": local.settings.name,
                "version": __version__,
                "uptime_s": round(local.uptime_s(), 1),
                "data_dir": str(local.settings.data_dir) if is_household else "",
                "task_count": trio.lowlevel.current_statistics().tasks_living,
            },
            "network": {
                "id": local.manifest.network_id.hex(),
                "name": local.manifest.name,
                "voters": len(state.voters),
                "quorum_size": state.quorum_size,
                "fault_count_max": byzantine_count_max(len(state.voters)),
                "offline_count_max": offline_count_max(len(state.voters)),
                "tolerance": committee_tolerance(local, self.survey),
                "sight": voters_in_sight(local),
            },
            "state": {
                "has_quorum": state.has_quorum,
                "observed_count": state.observed_count,
                "certified_count": state.certified_count,
                "uncertified_count": state.uncertified_count,
                "lanes": state.lane_count,
                "evidence_count": state.evidence_count,
                "is_level": state.is_level,
                "final_count": state.final_count,
                "epoch": state.epoch,
                "height": state.height,
                "checkpoint_height": state.checkpoint_height,
                "clock_ahead_ms": state.clock_ahead_ms,
                "voters": [
                    {"name": v.name, "node_id": v.node_id, "online": v.is_online, "last_ack_age_s": v.last_ack_age_s}
                    for v in state.voters
                ],
            },
            "peers": [
                {
                    "node_id": peer.node_id,
                    "name": local.node_name(peer.node_id),
                    "connected": peer.connected,
                    "linked": peer.linked,
                }
                for peer in local.p2p.peers()
                if peer.connected or not local.has_departed(peer.node_id)
            ],
            "host": cast("Host", self.host_report()),
            "vms": dict(Counter(phase.value for _, phase in phases)),
            "sleeping_count": sum(self.vm_views.is_asleep(vm, phase) for vm, phase in phases),
            "stranded_vms": stranded_vms(local),
            "sole_backups": sole_backups(local.state.view, local.node_id, is_live=local.liveness.is_live),
            "drills": list_drills(local, viewer),
            "home_addresses": self.home_addresses(viewer),
            "trial_periods": [period for node in local.state.view.nodes() if (period := show_period(node.name, node.version))],
            "warnings": self.warnings(viewer),
        }
