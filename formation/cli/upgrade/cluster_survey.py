"""Asks the connected node about the machines of its cluster, and signs the requests to them."""

from __future__ import annotations

from dataclasses import replace

from formation.api.node import GET_STATUS, LIST_NODES
from formation.api.records import VmSpecJson
from formation.api.upgrade import GET_UPGRADE, READ_VERB, UpgradeReport
from formation.api.vms import LIST_VMS
from formation.cli.framework.context import Cli
from formation.cli.upgrade.cluster_plan import Cluster, Failover, Machine
from formation.client.intents import sign_permit
from formation.core.errors import FormationError
from formation.core.model.trial_period import running_version
from formation.core.own_names import own_name
from formation.core.spec import FAILOVER_S_DEFAULT
from formation.releases import Capability


def survey(cli: Cli, *, has_local: bool) -> Cluster:
    """Return the cluster, without the machines' reports. `has_local`: the connected node is on this machine."""
    client = cli.own_client
    status = client.fetch(GET_STATUS)
    own, voters = status["node"], {each["node_id"]: each for each in status["state"]["voters"]}
    # A voter that has never run has no record, but counts for the quorum.
    machines = {each: Machine(node_id=each, name=voters[each]["name"], version="", is_online=False) for each in voters}
    for node in client.fetch(LIST_NODES):
        machines[node["node_id"]] = Machine(
            node_id=node["node_id"],
            name=node["name"],
            version=running_version(node["version"]),
            is_online=node["live"],
            vm_count=node["vms"],
        )
    known = machines.get(own["id"], Machine(node_id=own["id"], name=own["name"], version=""))
    machines[own["id"]] = replace(known, version=own["version"], is_online=True, is_connected=True, is_local=has_local)
    failovers = (
        Failover(name=_name_of(vm["spec"]), node_id=placement["node_id"], after_s=after_s)
        for vm in client.fetch(LIST_VMS)
        if (placement := vm.get("placement")) and (after_s := vm["spec"].get("failover_s", FAILOVER_S_DEFAULT))
        if vm["phase"] != "stopped" and not vm.get("is_pinned")
    )
    return Cluster(
        machines=tuple(replace(each, is_voter=each.node_id in voters) for each in machines.values()),
        quorum_size=status["network"]["quorum_size"],
        has_quorum=status["state"]["has_quorum"],
        height=status["state"]["height"],
        failovers=tuple(failovers),
    )


def _name_of(spec: VmSpecJson) -> str:
    return own_name(member["app"] if (member := spec.get("app")) else spec["name"])


def with_reports(cli: Cli, cluster: Cluster) -> Cluster:
    """Ask each machine that can respond for its report."""
    connected = next(each for each in cluster.machines if each.is_connected)
    if not Capability.REMOTE_UPGRADES.is_in(connected.version):
        refusal = f"version {connected.version} on {connected.name} cannot pass an upgrade on to it"
        return replace(cluster, machines=tuple(replace(each, refusal=refusal) for each in cluster.machines))
    return replace(cluster, machines=tuple(_with_report(cli, each) for each in cluster.machines))


def _with_report(cli: Cli, machine: Machine) -> Machine:
    if not machine.is_online or Capability.REMOTE_UPGRADES.is_absent_from(machine.version):
        return machine
    try:
        return replace(machine, report=read_report(cli, machine))
    except FormationError as error:
        return replace(machine, refusal=error.message)


def read_report(cli: Cli, machine: Machine) -> UpgradeReport:
    """Fetch a machine's report. Raises FormationError."""
    permit = b"" if machine.is_local else sign(cli, READ_VERB, machine)
    return cli.own_client.fetch(GET_UPGRADE, machine.node_id, permit=permit)


def sign(cli: Cli, verb: str, machine: Machine, **fields: str) -> bytes:
    """Sign a request to one machine. Raises FormationError without a usable key."""
    return sign_permit(cli.signer(), cli.account.network_id, verb, machine.node_id, **fields)
