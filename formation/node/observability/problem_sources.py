"""Feeds the node's list of problems from its view of the cluster."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from formation.core.clock import NS_PER_S
from formation.core.ids import NodeId
from formation.net.ingress.certificates import validity_of
from formation.node.identity import KEY_FILE_NAME
from formation.node.owner.problem import Problem
from formation.node.queries.kernels import kernel_problems
from formation.node.queries.node import UNKNOWN_AFTER_S, NodeQueries
from formation.node.queries.problems import START_DELAY_S, certificate_problem, vm_problems
from formation.node.queries.storage import storage_problems
from formation.state.service import Level


def add_sources(reads: NodeQueries) -> None:
    """Register the sources, with causes before their effects."""
    for source in (storage_problems, _own, _nodes, _vms, _ingress):
        reads.problems.add_source(partial(source, reads))
    key_file = reads.settings.data_dir / KEY_FILE_NAME
    set_up_s = key_file.stat().st_mtime if key_file.exists() else reads.started_ns / NS_PER_S
    reads.problems.add_source(partial(kernel_problems, reads, set_up_s=set_up_s))
    reads.problems.add_source(reads.owners.problems)
    reads.problems.add_source(reads.notifier.problems)


def _own(reads: NodeQueries) -> Iterator[Problem]:
    for warning in reads.warnings():
        if kind := warning.get("kind"):
            yield Problem(kind=kind, text=warning["text"], hint=warning["hint"], is_shared=kind == "quorum")


def _nodes(reads: NodeQueries) -> Iterator[Problem]:
    view, voters = reads.state.view, {voter.node_id: voter for voter in reads.state.status().voters}
    # Two followers need not be connected, unless they have the same owner.
    watched = {*voters, *(node_id for account in reads.owners.accounts() for node_id in reads.owners.nodes(account))}
    if reads.node_id in voters:
        watched |= {NodeId(node.node_id) for node in view.nodes() if view.may_write(node.node_id)}
    for node_id in sorted(watched):
        voter = voters.get(node_id)
        if reads.liveness.silent_s(NodeId(node_id)) > UNKNOWN_AFTER_S if voter is None else not voter.is_online:
            text = f"the {'node' if voter is None else 'voter'} {reads.node_name(node_id)} is offline"
            hint = "check that machine and its network, and that its node runs"
            yield Problem(kind="node", subject=node_id, text=text, hint=hint, is_shared=True)


def _vms(reads: NodeQueries) -> Iterator[Problem]:
    now_ms = reads.now_ms()
    # Without a quorum, a node's reports about its VMs stay uncertified.
    for vm in reads.state.view.vms(Level.OBSERVED):
        node_name = reads.node_name(vm.placement.node_id) if vm.placement else ""
        yield from vm_problems(vm, *reads.phase(vm), reads.copies(vm), node_name=node_name, now_ms=now_ms)
        yield from reads.full_disks(vm)
        yield from filter(None, [reads.missing_standby(vm), reads.sole_image(vm)])


def _ingress(reads: NodeQueries) -> Iterator[Problem]:
    now_s = reads.clock.now_ns() / NS_PER_S
    for certificate in reads.ingress.served_certificates:
        begins_s, ends_s = validity_of(certificate.pem)
        if problem := certificate_problem(certificate.hosts, begins_s=begins_s, ends_s=ends_s, now_s=now_s):
            yield problem
    for what, why in reads.ingress.problems().items():
        text = f"ingress: {what}: {why}"
        yield Problem(kind="ingress", subject=what, text=text, hint="formation doctor", delay_s=START_DELAY_S, is_expected=True)
