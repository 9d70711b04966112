"""Describes the members of the cluster, and what their committee tolerates."""

from __future__ import annotations

from collections import Counter

import msgspec

from formation.api.node import ShownNode, Sight, Tolerance
from formation.core.ids import NodeId
from formation.core.model.trial_period import with_period_apart
from formation.core.spec import NodeRecord
from formation.core.spec.architectures import offered_architecture
from formation.core.spec.containers import without_containers
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.survey import Survey
from formation.node.queries.stranded import find_stranded
from formation.node.queries.tolerance import tolerance_of, with_cuts
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.allocator.scoring import NOTHING


def show_node(local: LocalNode, reservations: Reservations, record: NodeRecord) -> ShownNode:
    """Return a node's API representation."""
    shown: ShownNode = msgspec.to_builtins(record)
    shown["live"] = local.liveness.is_live(NodeId(record.node_id))
    shown["silent_s"] = round(local.liveness.silent_s(NodeId(record.node_id)), 1)
    placed = [
        vm
        for vm in without_containers(local.state.view.vms())
        if vm.placement is not None and vm.placement.node_id == record.node_id
    ]
    shown["vms"] = len(placed)
    if record.hypervisor and local.has_other_architectures():
        shown["architecture"] = offered_architecture(record.labels)
    shown["feature_level"] = local.state.view.proven_level()
    shown["promised"] = msgspec.to_builtins(reservations.promises().get(record.node_id, NOTHING))
    return with_period_apart(shown)


def committee_tolerance(local: LocalNode, survey: Survey) -> Tolerance:
    """Return how many faults the committee tolerates, now and in general."""
    voters, view = local.state.status().voters, local.state.view
    banned = [voter.name for voter in voters if not view.may_write(voter.node_id)]
    offline = [voter.name for voter in voters if not voter.is_online and voter.name not in banned]
    names = Counter(node.name for node in view.nodes())
    candidates = (
        f"formation voter add {node.name if names[node.name] == 1 else node.node_id}"
        for node in view.nodes()
        if node.node_id not in view.voter_ids() and local.liveness.is_live(NodeId(node.node_id))
        if view.may_write(node.node_id)
    )
    counted = tolerance_of(len(voters), offline=offline, banned=banned, candidate_command=next(candidates, ""))
    return with_cuts(counted, survey.topology().cuts(view.voter_ids()), name_of=local.node_name)


def voters_in_sight(local: LocalNode) -> Sight:
    """Return how many voters this node reaches, including itself, and for how long that has been too few."""
    sight = local.p2p.sight()
    own_count = 1 if local.state.status().is_voter else 0
    partitioned_s = sight.partitioned_s
    return {
        "seen_count": sight.seen_count + own_count,
        "voter_count": sight.voter_count + own_count,
        "partitioned_s": None if partitioned_s is None else round(partitioned_s, 1),
    }


def stranded_vms(local: LocalNode) -> dict[str, str]:
    """Return the VMs that wait for an unreachable node."""
    return find_stranded(local.state.view, is_reachable=local.is_reachable_member, name_of=local.node_name)
