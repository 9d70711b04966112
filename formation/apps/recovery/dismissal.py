"""Takes the owner's lost machines out of a cluster that has kept its quorum, so that they are no longer a problem.

Rules:
1. Only a machine of this account is dismissed, and only once no VM or volume of any account waits for it.
2. A voter goes only if the rest tolerates as many Byzantine voters. Of three, the two that are left were both needed already.
3. The node's own checks of a committee change apply, without `--force`, and so do the approvals of the other voters.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from formation.api.cluster import CHANGE_VOTERS, GET_VOTERS, PLAN_VOTERS, ShownVoters
from formation.api.host import LIST_DESTINATIONS
from formation.api.node import GET_STATUS, LIST_NODES, ShownNode
from formation.api.vms import LIST_VMS
from formation.api.volumes import LIST_VOLUMES
from formation.apps.engine.progress import Reporter
from formation.apps.recovery.outcome import Shortfall
from formation.client.intents import Account
from formation.client.node import Client
from formation.client.vms.condition import app_of
from formation.client.voters import change_voters
from formation.core.errors import DeniedError, FormationError
from formation.core.model.workload.clone import original_of
from formation.core.quorum import byzantine_count_max, offline_count_max
from formation.core.units import format_count


@dataclass(frozen=True, slots=True, kw_only=True)
class Dismissal:
    """A machine that leaves the cluster."""

    node_id: str
    name: str
    voters_left_count: int | None
    """None: it has no vote."""

    @property
    def text(self) -> str:
        """What its owner confirms."""
        text = f"{self.name} is removed from the cluster once nothing waits for it. If it returns, you must admit it again."
        if (count := self.voters_left_count) is not None and not offline_count_max(count):
            text += (
                f" Until you add a voter, every change needs {'both' if count == 2 else 'all'} of the {count} that are left."
            )
        return text


def plan_dismissals(account: Account, moving: Collection[str]) -> list[Dismissal]:
    """Choose the machines. `moving` has the ids of the VMs and volumes that the recovery brings back. Nothing is changed."""
    api = account.api
    own_id, voters = api.fetch(GET_STATUS)["node"]["id"], api.fetch(GET_VOTERS)
    seated = {seat["node_id"] for seat in voters["seats"]}
    if own_id not in seated:
        return []
    planned, voter_count = [], len(seated)
    for node in _own_absent_nodes(account):
        node_id = node["node_id"]
        if _waiting_for(api, node_id, node["name"]).difference(moving):
            continue
        if node_id not in seated:
            if _may_dismiss_member(voters, node_id, by=own_id):
                planned.append(Dismissal(node_id=node_id, name=node["name"], voters_left_count=None))
        elif byzantine_count_max(voter_count - 1) == byzantine_count_max(voter_count) and _may_remove_voter(api, node_id):
            voter_count -= 1
            planned.append(Dismissal(node_id=node_id, name=node["name"], voters_left_count=voter_count))
    return planned


def dismiss(account: Account, dismissal: Dismissal, report: Reporter) -> Iterator[Shortfall]:
    """Remove a machine, unless it has returned or is still needed."""
    api, node_id, name = account.api, dismissal.node_id, dismissal.name
    if any(row["node_id"] == node_id and row["live"] for row in api.fetch(LIST_NODES)):
        report("note", "", f"{name} has returned, and stays in the cluster")
        return
    if waiting := _waiting_for(api, node_id, name):
        report("note", "", f"{name} stays in the cluster, because it still has {format_count(len(waiting), 'VM or volume')}")
        return
    try:
        voters = api.fetch(GET_VOTERS)
        if dismissal.voters_left_count is not None:
            voters, is_done = change_voters(account, _removal(node_id), on_remark=partial(report, "note", ""))
            if not is_done:
                yield _unapproved(voters, dismissal)
                return
        if any(each["node_id"] == node_id for each in voters["admitted"]):
            api.post(CHANGE_VOTERS, body={"action": "dismiss", "node": node_id})
        report("done", "", f"removed {name} from the cluster")
        again = f"formation voter admit {node_id}" + f", and formation voter add {name}" * (
            dismissal.voters_left_count is not None
        )
        report("note", "", f"if it returns, run: {again}")
    except FormationError as exc:
        yield Shortfall(f"cannot remove {name} from the cluster: {exc.message}", exc.hint)


def _own_absent_nodes(account: Account) -> list[ShownNode]:
    """The node names its owner's nodes, and another person's node may have the same name."""
    try:
        own = account.api.fetch(LIST_DESTINATIONS, account.account_id)["nodes"]
    except DeniedError:
        return []
    nodes = account.api.fetch(LIST_NODES)
    names = [row["name"] for row in nodes]
    return [row for row in nodes if not row["live"] and own.count(row["name"]) == names.count(row["name"])]


def _waiting_for(api: Client, node_id: str, name: str) -> set[str]:
    """Return the ids of a node's VMs and detached volumes. The clone of a drill or a rehearsal expires by itself."""
    stranded = api.fetch(GET_STATUS)["stranded_vms"]
    vms = {vm["vm_id"] for vm in api.fetch(LIST_VMS) if stranded.get(vm["vm_id"]) == name and not original_of(app_of(vm))}
    volumes = (row for row in api.fetch(LIST_VOLUMES) if row["node_id"] == node_id and row["state"] != "attached")
    return vms | {row["volume_id"] for row in volumes}


def _may_dismiss_member(voters: ShownVoters, node_id: str, *, by: str) -> bool:
    """Only the voter that has admitted a node can dismiss it, for as long as that one votes."""
    others = {seat["node_id"] for seat in voters["seats"]} - {by}
    return any(each["node_id"] == node_id and each.get("by_id") not in others for each in voters["admitted"])


def _may_remove_voter(api: Client, node_id: str) -> bool:
    with suppress(FormationError):
        return bool(api.post(PLAN_VOTERS, body=_removal(node_id) | {"dry_run": True})["motions"])
    return False


def _removal(node_id: str) -> dict[str, object]:
    return {"action": "propose", "add": [], "remove": [node_id], "force": False, "dismiss": True}


def _unapproved(voters: ShownVoters, dismissal: Dismissal) -> Shortfall:
    text = f"the removal of {dismissal.name} from the cluster is not complete"
    for proposal in (
        each for each in voters["proposals"] if [seat["node_id"] for seat in each["remove"]] == [dismissal.node_id]
    ):
        if proposal["agreed_count"] < proposal["needed_count"]:
            others = " or ".join(name for name in proposal["missing"] if name != dismissal.name)
            return Shortfall(f"{text}, because it needs another voter's approval", f"on {others}: {proposal['command']}")
    return Shortfall(text, "formation voter list")
