"""Joining, voting, leaving and recovery, and this node's own record."""

from __future__ import annotations

from functools import partial

from formation.core.crypto.keys import KeyPair
from formation.node.advertise import Advertiser
from formation.node.feature import Feature, Findings
from formation.node.features.cluster.dial_out import DialOut
from formation.node.features.cluster.invitation_api import InvitationApi
from formation.node.features.cluster.join_server import JoinServer
from formation.node.features.cluster.leave_api import LeaveApi
from formation.node.features.cluster.owner_keys import OwnerKeys
from formation.node.features.cluster.proposer import Proposer
from formation.node.features.cluster.recovery import RecoveryApi
from formation.node.features.cluster.trial_period import TrialApi, TrialKeeper
from formation.node.features.cluster.voter_api import VoterApi
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.findings import some_names
from formation.node.observability.network.risks import address_change_finding
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.node.queries.members import committee_tolerance
from formation.node.queries.probes.survey import Survey
from formation.supervision import Task
from formation.vmm.disks.sets import DiskSets
from formation.vmm.service.explanations import Explanations


def membership_feature(
    local: LocalNode,
    key: KeyPair,
    advertiser: Advertiser,
    survey: Survey,
    why: Explanations,
    disk_sets: DiskSets,
    trial_keeper: TrialKeeper,
    owners: OwnerSettings,
) -> Feature:
    """Declare the feature."""
    invitations, owner_keys = InvitationApi(local), OwnerKeys(local)
    invitations.serve()
    owner_keys.serve()
    JoinServer(local).serve()
    return Feature(
        name="membership",
        tasks=[
            Task("trial period", trial_keeper.run),
            Task("advertisement", advertiser.advertise),
            Task("advertisement", advertiser.follow_changes),
            Task("voter changes", Proposer(local).run),
        ],
        host_tasks=[Task("keys of invitations", owner_keys.run), Task("dialling invited nodes", DialOut(local).run)],
        routes=[
            *invitations.routes(),
            *owner_keys.routes(),
            *VoterApi(local).routes(),
            *LeaveApi(local, why, disk_sets).routes(),
            *RecoveryApi(local, key).routes(),
            *TrialApi(local, trial_keeper, owners, advertiser.publish_version).routes(),
        ],
        probes=[partial(survey.refresh, is_forced=True)],
        checks=[partial(_checks, local, survey)],
    )


def _checks(local: LocalNode, survey: Survey) -> Findings:
    findings = {"tolerance": _tolerance(local, survey)}
    if (risk := address_change_finding(survey.topology(), name_of=local.node_name)) is not None:
        findings["address change"] = risk
    return findings


def _tolerance(local: LocalNode, survey: Survey) -> Finding:
    found, view, topology = committee_tolerance(local, survey), local.state.view, survey.topology()
    text, fix = f"the cluster tolerates {found['text']}", f"{found['advice']}: {found['command']}"
    voters = view.voter_ids()
    if found["failure_count_now"] < found["failure_count"] or topology.cuts(voters):
        return Finding(Mark.WARN, text, fix=fix)
    if len(voters) == 2:
        return Finding(Mark.WARN, f"{text}: writes need both voters, so the loss of either stops failover", fix=fix)
    if len(voters) == 1 and len(view.member_ids()) > 1:
        return Finding(Mark.NOTE, f"{text}: writes and failover need {some_names(map(local.node_name, voters))}", fix=fix)
    if len(unknown := topology.nodes.intersection(voters) - topology.reports.keys()) > 1:
        names = some_names(map(local.node_name, unknown))
        return Finding(Mark.SKIP, f"not tested: the paths between {names}, which sent no report; by count, {text}")
    return ok(f"{text}; {fix}" if found["advice"] else text)
