"""Collects the members' reports of their paths when a user asks for the status, so that an idle cluster sends nothing."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError
from formation.core.ids import NodeId
from formation.net.mesh import MeshService
from formation.node.queries.probes.dial_back import direct_host
from formation.node.queries.probes.topology import LINK_COUNT_MAX, Link, Paths, Topology
from formation.p2p.nat.connections import Routes
from formation.p2p.nat.reachability import NatKind
from formation.p2p.service import P2pService
from formation.p2p.wire.multiaddrs import Scope, endpoint_of, ip_of, is_direct, scope_of
from formation.state.service import StateService

PROTOCOL = "/formation/paths/1"
# All voters fit.
ASKED_COUNT_MAX = 32
# `formation top` polls the status. A cut is checked more often, because a cluster that is still connecting has some.
FRESH_S, FRESH_WITH_CUTS_S = 15.0, 1.0
# A member that is too slow keeps its previous report for this long.
KEPT_S = 60.0
# The status must not wait long for a member that hangs.
TIMEOUT_S = 1.0
RESPONSE_SIZE_MAX_BYTES = 192 * LINK_COUNT_MAX
_LOCAL_SUFFIXES = (".local", ".lan", ".internal", ".home.arpa")


class Survey:
    """Serves this node's report to members, and keeps theirs."""

    def __init__(
        self, *, p2p: P2pService, routes: Routes | None, state: StateService, mesh: MeshService, is_ingress: Callable[[], bool]
    ) -> None:
        self._p2p, self._state, self._mesh, self._is_ingress = p2p, state, mesh, is_ingress
        self._routes = routes
        self._reports: dict[str, tuple[Paths, float]] = {}
        """Member -> its report, and when that arrived."""
        self._asked_s = -math.inf
        p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=1)

    def topology(self) -> Topology:
        """Return what is known now. Call `refresh` first."""
        now_s = trio.current_time()
        reports = {node_id: report for node_id, (report, at_s) in self._reports.items() if now_s - at_s < KEPT_S}
        own = self._own()
        return Topology(reports | {self._p2p.node_id: own}, nodes=(self._p2p.node_id, *(link.node_id for link in own.links)))

    async def refresh(self, *, is_forced: bool = False) -> None:
        """Ask the connected members, unless that was done recently."""
        age_s = trio.current_time() - self._asked_s
        is_due = age_s >= FRESH_S or (age_s >= FRESH_WITH_CUTS_S and self.topology().cuts(self._state.view.voter_ids()))
        if not (is_due or is_forced):
            return
        self._asked_s = trio.current_time()
        asked = self._connected()[:ASKED_COUNT_MAX]
        self._reports = {node_id: known for node_id, known in self._reports.items() if node_id in asked}
        with trio.move_on_after(TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for node_id in asked:
                    nursery.start_soon(self._ask, node_id)

    async def _ask(self, node_id: NodeId) -> None:
        try:
            data = await self._p2p.request(node_id, PROTOCOL, b"\0", response_size_max_bytes=RESPONSE_SIZE_MAX_BYTES)
            report = decode(data, Paths)
            for link in report.links:
                ip_of(link.host or "::")
        except (FormationError, ValueError):
            # Version 0.2.0 does not know the protocol. `formation doctor` names the members without a report.
            self._reports.pop(node_id, None)
        else:
            self._reports[node_id] = (report, trio.current_time())

    async def _serve(self, peer: NodeId, _: bytes) -> bytes:
        if not self._state.view.may_write(peer):
            raise DeniedError("it reports its paths only to members of its cluster")
        return encode(self._own())

    def _connected(self) -> list[NodeId]:
        """Return the connected members, voters first. A transport without IP addresses has no paths to report."""
        view, voters = self._state.view, self._state.view.voter_ids()
        members = (peer.node_id for peer in self._p2p.peers() if peer.connected and view.may_write(peer.node_id))
        return sorted(members if self._routes else (), key=lambda node_id: node_id not in voters)

    def _own(self) -> Paths:
        reach, paths = self._p2p.reachability(), self._mesh.paths
        public = [
            family
            for family in reach.families
            for each in family.addresses
            if each.is_reachable and (end := endpoint_of(each.address)) is not None and scope_of(end[0]) == Scope.WORLD
        ]
        addresses = {peer.node_id: peer.addresses for peer in self._p2p.peers()}
        links = {node_id: self._link(node_id, addresses[node_id]) for node_id in self._connected()[:LINK_COUNT_MAX]}
        # A follower has tunnels to nodes that it is not connected to.
        view = self._state.view
        followers = {NodeId(node.node_id) for node in view.nodes() if node.mesh} - {*view.voter_ids(), *links}
        relayed = (link for node_id in sorted(followers) if (link := self._link(node_id, ())).mesh_relay)
        return Paths(
            links=(*links.values(), *relayed)[:LINK_COUNT_MAX],
            is_public=bool(public),
            is_behind_nat=not any(family.nat is NatKind.NONE for family in public or reach.families),
            is_relay=reach.serves_as_relay,
            is_mesh_relay=paths is not None and paths.relay.is_serving,
            is_ingress=self._is_ingress(),
        )

    def _link(self, node_id: NodeId, addresses: tuple[str, ...]) -> Link:
        report = self._mesh.paths.report(node_id) if self._mesh.paths is not None else None
        relay = report.way.meeting.relay if report and report.way and report.way.meeting else ""
        return Link(
            node_id=node_id,
            host=direct_host(self._routes, node_id),
            is_named=any(map(_has_public_name, (*addresses, *self._p2p.remembered_addresses(node_id)))),
            mesh_relay="" if relay in (node_id, self._p2p.node_id) else relay,
        )


def _has_public_name(address: str) -> bool:
    if not address.startswith("/dns") or not is_direct(address):
        return False
    name = address.split("/")[2].lower()
    return "." in name and not name.endswith(_LOCAL_SUFFIXES)
