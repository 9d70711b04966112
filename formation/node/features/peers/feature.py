"""The connections to other nodes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from formation.api.node import Trouble
from formation.net.mesh import MeshService
from formation.node.feature import Feature
from formation.node.features.peers.api import PeerApi
from formation.node.features.peers.metrics import put_peer_metrics
from formation.node.features.peers.reachability import NetApi
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.queries.local import LocalNode
from formation.p2p.service import Reach
from formation.supervision import Service, Task


def peers_feature(local: LocalNode, mesh: MeshService) -> Feature:
    """Declare the feature."""
    host_tasks = []
    if local.settings.port_mapping:
        host_tasks.append(Task("port mapping", partial(local.p2p.map_ports, lambda: 0 if mesh.end is None else mesh.end.port)))
    return Feature(
        name="peers",
        # The transport restarts itself, and gives up only if that does not help. Its other tasks are supervised.
        tasks=[Service("peer connections", local.p2p.run, is_vital=True)],
        host_tasks=host_tasks,
        routes=[*PeerApi(local).routes(), *NetApi(local).routes()],
        advice=[partial(_advice, local)],
        checks=[lambda: {"bootstrap": _bootstrap(local)}],
        metrics=[partial(put_peer_metrics, local)],
    )


def _advice(local: LocalNode) -> Iterator[Trouble]:
    reached = local.p2p.reachability()
    if reached.verdict is Reach.PRIVATE and not reached.relays:
        yield Trouble(text="peers cannot connect to this node, and it found no relay", hint="formation net check")


def _bootstrap(local: LocalNode) -> Finding:
    """Check the connections to the nodes that a node with an empty data directory would dial."""
    manifest, bootstrap = local.manifest, local.settings.bootstrap
    named = {voter.node_id: manifest.addresses_of(voter) for voter in manifest.voters} | dict(bootstrap)
    named = {peer: addresses for peer, addresses in named.items() if peer != local.node_id and not local.has_departed(peer)}
    where = "the manifest or node.bootstrap" if bootstrap else "the manifest"
    if not named:
        return ok(
            "the manifest lists no other node"
            if len(manifest.voters) == 1 and not bootstrap
            else f"the other nodes in {where} have left"
        )
    connected = {peer.node_id for peer in local.p2p.peers() if peer.connected}
    if count := len(connected & named.keys()):
        return ok(f"connected to {count} of the {len(named)} other nodes in {where}")
    first = next(iter(bootstrap.keys() & named.keys() or named))
    name = next((voter.name for voter in manifest.voters if voter.node_id == first), local.node_name(first))
    text = f"not connected to any node in {where}, such as {name} at {', '.join(named[first]) or 'no address'}"
    fix = f"formation peer ping {first} shows the cause; if those nodes are gone or have moved, set node.bootstrap"
    return Finding(Mark.WARN if connected else Mark.FAIL, text, fix=fix)
