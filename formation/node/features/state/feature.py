"""The replicated state, and the quorum that it needs."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from formation.api.node import UNKNOWN_AFTER_S, Trouble
from formation.core.ids import NodeId
from formation.core.model.recovered import state_folder
from formation.core.spec.containers import without_containers
from formation.node.feature import Feature
from formation.node.features.state.api import StateApi
from formation.node.features.state.bulk import SOCKET_NAME, BulkServer, view_reads
from formation.node.features.state.cells import CellApi
from formation.node.features.state.events import EventApi
from formation.node.features.state.lineage import lineage_warnings
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.findings import some_names
from formation.node.observability.prometheus import MetricSnapshot, gauge
from formation.node.owner.problem import MACHINE, Problem
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.absences import with_quorum_cause
from formation.node.queries.local import LocalNode
from formation.node.queries.storage import blocking_disk, blocking_node
from formation.node.queries.stranded import RECOVER_COMMAND, home_of, unknown_home_warnings
from formation.node.submit import IntentSubmitter
from formation.p2p.wire.multiaddrs import is_direct
from formation.state.cell_reader import CellReader
from formation.state.machine.cluster.features import describe_names
from formation.state.store.replacement import damaged_stores
from formation.supervision import Service
from formation.vmm.service.conditions import Conditions

QUORUM = gauge("formation_state_has_quorum", "1 if enough voters are online to certify blocks.")
LEVEL = gauge("formation_state_is_level", "1 if the last sync round found this node up to date.")
VOTERS = gauge("formation_state_voters", "Voters by state, as seen from this node.", "state")
ACK_AGE = gauge("formation_state_ack_age_seconds", "Longest time since any one voter's last new acknowledgement.")
OPERATIONS = gauge(
    "formation_state_operations", "Operations stored on this node, by level: observed, certified or final.", "level"
)
LANES = gauge("formation_state_lanes", "Lanes known to this node.")
FORKED = gauge("formation_state_forked_lanes", "Lanes forked by their author.")
UNCERTIFIED = gauge("formation_state_uncertified_blocks", "Blocks waiting for a quorum of acknowledgements.")
UNCOVERED = gauge("formation_state_uncovered_blocks", "Certified blocks that are not final yet.")
EPOCH = gauge("formation_state_epoch", "Current committee epoch.")
HEIGHT = gauge("formation_state_height", "Height of the consensus log that this node has applied.")
VIEW = gauge("formation_state_view", "Current consensus view. It rises faster than the height while leaders fail.")
SPINE_TIME = gauge("formation_state_final_time_seconds", "Unix time of the newest final block, or 0 if there is none.")
CHECKPOINT = gauge(
    "formation_state_checkpoint_height", "Height of the newest checkpoint stored on this node, or 0 if there is none."
)
POSITION = gauge("formation_state_feed_position", "Position of the newest event in this node's change feed.")
CLOCK_AHEAD = gauge("formation_state_clock_ahead_seconds", "How far a voter's clock or a held block is ahead of this node.")
STORE_BYTES = gauge("formation_store_size_bytes", "Disk space used by the replicated state.")


def state_feature(
    local: LocalNode, conditions: Conditions, cells: CellReader, submitter: IntentSubmitter, owners: OwnerSettings
) -> Feature:
    """Declare the feature."""
    state = local.state
    bulk = BulkServer(state=state, reads=view_reads(lambda: state.view), path=local.settings.data_dir / SOCKET_NAME)
    return Feature(
        name="state",
        # After an error, the replica in memory may differ from its journal. It must not vote again before it is reloaded.
        tasks=[Service("replicated state", state.run, is_vital=True)],
        host_tasks=[Service("bulk socket", bulk.run)],
        routes=[*StateApi(local, conditions).routes(), *EventApi(local).routes(), *CellApi(local, cells, submitter).routes()],
        problems=[partial(_problems, local, conditions), partial(_nodes, local, owners)],
        advice=[partial(_advice, local)],
        probes=[state.clocks.compare],
        checks=[lambda: {"quorum": _quorum(local, conditions), "peers' clocks": _clocks(local)}],
        metrics=[partial(_put_state, local)],
    )


def _problems(local: LocalNode, conditions: Conditions) -> Iterator[Problem]:
    state = local.state.status()
    if not state.has_quorum and not blocking_node(local, conditions):
        silent = [voter.name for voter in state.voters if not voter.is_online]
        online = f"{len(state.voters) - len(silent)} of {len(state.voters)} voters are online"
        problem = Problem(
            kind="quorum",
            text=f"no quorum: {online}, {state.quorum_size} are needed; writes are blocked",
            hint=f"restart these voters: {', '.join(silent)}; if they are lost for good: {RECOVER_COMMAND}",
            is_shared=True,
        )
        yield with_quorum_cause(local, problem)
    if kept := damaged_stores(state_folder(local.settings.data_dir, local.manifest)):
        hint = f"check its disk with dmesg and smartctl; then remove {kept[-1]}, which holds only the damaged files"
        yield Problem(kind="store-repaired", text="this node's state store had to be repaired", hint=hint)
    if clock := local.state.clocks.problem():
        yield Problem(kind="clock", text=clock.text, hint=clock.hint)


def _nodes(local: LocalNode, owners: OwnerSettings) -> Iterator[Problem]:
    view, voters = local.state.view, {voter.node_id: voter for voter in local.state.status().voters}
    # Two followers need not be connected, unless they have the same owner.
    watched = set(voters)
    for account in owners.accounts():
        watched.update(owners.nodes(account))
    if local.node_id in voters:
        watched |= {NodeId(node.node_id) for node in view.nodes() if view.may_write(node.node_id)}
    # A recovery of the cluster removes a machine before its apps are back.
    watched.update(filter(None, (home_of(view, vm) for vm in without_containers(local.household_vms()))))
    for node_id in sorted(watched):
        voter = voters.get(node_id)
        if local.liveness.silent_s(NodeId(node_id)) > UNKNOWN_AFTER_S if voter is None else not voter.is_online:
            text = f"the machine {local.node_name(node_id)} is offline"
            hint = f"unless you can bring it back online, run {RECOVER_COMMAND}"
            yield Problem(kind=MACHINE, subject=node_id, text=text, hint=hint, is_shared=True, is_cause=True)


def _advice(local: LocalNode) -> Iterator[Trouble]:
    state, has_quorum = local.state, local.state.status().has_quorum
    yield from lineage_warnings(local.manifest, state.lineage.foreign, has_quorum=has_quorum, name_of=local.node_name)
    yield from unknown_home_warnings(state.view, local.household_vms())
    level = state.view.proven_level()
    if older := state.replica.state.features.older_than(level):
        yield Trouble(
            text=f"members below the cluster's feature level {level}: {describe_names(older.values())}",
            hint="they cannot follow the cluster; upgrade them, or remove them with formation voter",
        )


def _quorum(local: LocalNode, conditions: Conditions) -> Finding:
    state = local.state.status()
    silent = [voter.name for voter in state.voters if not voter.is_online]
    text = f"{len(state.voters) - len(silent)} of {len(state.voters)} voters are online, {state.quorum_size} are needed"
    if disk := blocking_disk(local, conditions):
        return Finding(Mark.FAIL, f"writes are blocked, because {disk.text}", fix=disk.hint)
    if not state.has_quorum:
        fix = f"restart these voters: {', '.join(silent)}{_if_running(local)}"
        return Finding(Mark.FAIL, f"{text}: writes are blocked", fix=fix)
    if silent:
        return Finding(
            Mark.WARN,
            f"{text}; offline: {', '.join(silent)}",
            fix=f"on each offline voter, run `formation node`{_if_running(local)}",
        )
    return ok(text)


def _if_running(local: LocalNode) -> str:
    """Name the other causes of a silent voter, which this node cannot tell from a stopped one."""
    silent = {voter.node_id for voter in local.state.status().voters if not voter.is_online}
    peers = (peer for peer in local.p2p.peers() if peer.node_id in silent and not peer.connected)
    for peer in peers:
        if hosts := [address.split("/")[2] for address in peer.addresses if is_direct(address)]:
            return (
                f"; if {local.node_name(peer.node_id)} runs, it is no longer at {some_names(hosts)} or a firewall blocks it: "
                "run formation doctor there; outside this LAN, put its new address in node.bootstrap"
            )
    return ""


def _clocks(local: LocalNode) -> Finding:
    if problem := local.state.clocks.problem():
        return Finding(Mark.FAIL, problem.text, fix=problem.hint)
    return ok("no reachable voter's clock differs from this host's")


def _put_state(local: LocalNode, snapshot: MetricSnapshot) -> None:
    state = local.state.status()
    online_count = sum(voter.is_online for voter in state.voters)
    snapshot.put(QUORUM, state.has_quorum)
    snapshot.put(LEVEL, state.is_level)
    snapshot.put_all(VOTERS, {"online": online_count, "silent": len(state.voters) - online_count})
    ages_s = [voter.last_ack_age_s for voter in state.voters if voter.last_ack_age_s is not None]
    snapshot.put(ACK_AGE, max(ages_s, default=0.0))
    snapshot.put_all(
        OPERATIONS,
        {"observed": state.observed_count, "certified": state.certified_count, "final": state.final_count},
    )
    snapshot.put(LANES, state.lane_count)
    snapshot.put(FORKED, state.evidence_count)
    snapshot.put(UNCERTIFIED, state.uncertified_count)
    snapshot.put(UNCOVERED, state.uncovered_count)
    snapshot.put(EPOCH, state.epoch)
    snapshot.put(HEIGHT, state.height)
    snapshot.put(VIEW, state.spine_view)
    snapshot.put(SPINE_TIME, state.spine_time_ms / 1000)
    snapshot.put(CHECKPOINT, state.checkpoint_height)
    snapshot.put(POSITION, state.position)
    snapshot.put(CLOCK_AHEAD, state.clock_ahead_ms / 1000)
    snapshot.put(STORE_BYTES, local.state.store_size_bytes)
