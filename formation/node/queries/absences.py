"""Finds the machines whose absence would explain a problem. `owner.problem.explained` knows which of them are away."""

from __future__ import annotations

from dataclasses import replace

from formation.core.failover import EMPTY_DISKS, failover_source
from formation.core.model.workload.reasons import Reason, parse_reason
from formation.core.own_names import own_name
from formation.core.spec import VmPhase, VmRecord
from formation.node.owner.effects import Consequence, Effect
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode
from formation.node.queries.stranded import home_of
from formation.vmm.copies.runner.job import NO_QUORUM

# A VM gets a node, and keeps it, only with a quorum.
_WAITING_FOR_QUORUM = (VmPhase.PENDING, VmPhase.PLACING)


def missing_voters(local: LocalNode) -> frozenset[str]:
    """Return the offline voters, if there is no quorum."""
    state = local.state.status()
    return frozenset(voter.node_id for voter in state.voters if not (state.has_quorum or voter.is_online))


def with_quorum_cause(local: LocalNode, problem: Problem) -> Problem:
    """Mark a problem that is to be expected while nothing can be changed."""
    return replace(problem, consequence=Consequence(cause_ids=missing_voters(local), effect=Effect.NO_CHANGE))


def with_backup_cause(local: LocalNode, problem: Problem) -> Problem:
    """Mark the problem of an app's failed or late backup, which also needs the nodes of all of its VMs, and their leases."""
    view = local.state.view
    members = [vm for vm in view.vms() if (vm.owner, vm.spec.app_name) == (problem.account, problem.app)]
    cause_ids = frozenset(home_of(view, vm) for vm in members)
    if NO_QUORUM in problem.text:
        cause_ids |= missing_voters(local)
    if problem.consequence is not None:
        cause_ids |= problem.consequence.cause_ids
    return replace(problem, consequence=Consequence(cause_ids=cause_ids, effect=Effect.NO_BACKUP, name=problem.app))


def with_vm_cause(local: LocalNode, problem: Problem, vm: VmRecord, phase: VmPhase, reason: str) -> Problem:
    """Mark one of a VM's problems, given its reported phase and reason. One that would remain without any absence is not."""

    def caused(effect: Effect, node_ids: frozenset[str]) -> Problem:
        name = vm.spec.app_name or own_name(vm.spec.name)
        return replace(problem, consequence=Consequence(cause_ids=node_ids, effect=effect, name=name))

    is_about_copies = problem.kind == "copy" or (problem.kind == "standby" and not problem.is_event)
    if problem.kind == "service" or is_about_copies:
        home = home_of(local.state.view, vm)
        if home and not local.is_reachable_member(home):
            return caused(Effect.UNAVAILABLE, frozenset([home]))
    if problem.kind == "service" and (phase in _WAITING_FOR_QUORUM or parse_reason(reason) is Reason.LAPSED):
        return caused(Effect.UNAVAILABLE, missing_voters(local))
    if is_about_copies and not vm.status.copy.is_restore_stuck:
        return caused(Effect.NO_COPY, _copy_holders(local, vm) | missing_voters(local))
    # A start without the data needs a decision, whether or not the machine returns.
    if problem.kind == "failover" and vm.placement is not None and EMPTY_DISKS not in problem.text:
        source = failover_source(vm.placement)
        return caused(Effect.MOVED, frozenset(node.node_id for node in local.state.view.nodes() if node.name == source))
    return problem


def _copy_holders(local: LocalNode, vm: VmRecord) -> frozenset[str]:
    """Return the members that hold a VM's copies, or all of them if too few are left to choose from."""
    view = local.state.view
    others = frozenset(node.node_id for node in view.nodes() if local.is_member(node.node_id)) - {home_of(view, vm)}
    if sum(map(local.is_reachable_member, others)) < (vm.spec.copies.count if vm.spec.copies else 1):
        return others
    backups = view.backup_set(vm.vm_id)
    return others.intersection(backups.holders if backups else ())
