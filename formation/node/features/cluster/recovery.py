"""The API route of `formation cluster recover`: plans a recovery, and carries it out once the operator has confirmed the plan.

A request without `confirm` changes nothing. Its response has a `plan` digest, which covers the action, the nodes and the
affected VMs. A request with that digest plans again, and proceeds only if it comes to the same plan.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Annotated

import msgspec
import structlog
import trio

from formation.api.cluster import RECOVER_CLUSTER, RecoveryPlan
from formation.core.codec import encode, sha256, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.errors import (
    ConflictError,
    DecodeError,
    DeniedError,
    FormationError,
    NotFoundError,
    UnavailableError,
    UsageError,
)
from formation.core.ids import NodeId, pick_by_name_or_prefix
from formation.core.manifest import Hints, Manifest
from formation.core.model.recovered import CURRENT, FOLDER, MANIFEST_NAME, state_folder
from formation.node.features.cluster.addresses import dialable_addresses
from formation.node.features.cluster.recovery_choice import Action, Survey, choose, other_founders
from formation.node.features.cluster.recovery_store import Successor, check_may_found, founder_seat, successor_of, switch_to
from formation.node.features.cluster.recovery_summary import summarise
from formation.node.http.route import ApiRoute, RouteRequest, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.state.lineage import Answer
from formation.state.log.block import LaneId
from formation.state.proofs.bundles import founders_of
from formation.state.replica import sync_wire
from formation.state.replica.replica import Replica, empty_replica
from formation.state.replica.snapshot_join import Snapshot, join
from formation.state.succession import initial_state, last_state

# A survivor's newer state can name members that this node has not asked yet.
SURVEY_COUNT_MAX = 4
# For the whole state of one survivor, or the successor's checkpoint.
FETCH_TIMEOUT_S = 120.0
# A successor has its first checkpoint seconds after its founder has started.
CHECKPOINT_POLL_S = 0.5
# Of two simultaneous founders, the one with the lower id asks this often whether the other has given way.
CONTENTION_COUNT_MAX = 10
CONTENTION_PAUSE_S = 0.5
# Followers that are asked besides the members: enough to find any state that only they have.
FOLLOWER_COUNT_MAX = 16

log = structlog.get_logger(__name__)


class RecoveryRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The operator's choices. Nodes are given by name or id."""

    confirm: str = ""
    exclude: Annotated[tuple[str, ...], msgspec.Meta(max_length=1024)] = ()
    follow: str = ""


class RecoveryApi:
    """Handler for the recovery route."""

    def __init__(self, local: LocalNode, key: KeyPair) -> None:
        self._local = local
        self._key = key
        self._state, self._lineage = local.state, local.state.lineage
        self._lock = trio.Lock()

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(RECOVER_CLUSTER, self.post_recover, body=RecoveryRequest, for_operators=True),)

    async def post_recover(self, request: RouteRequest) -> RecoveryPlan:
        """Plan the move to a successor cluster. If `confirm` is the `plan` of an earlier response, move and restart.

        Raises:
          DeniedError: the request did not come over the unix socket.
          ConflictError: a quorum is reachable, another node is founding a successor, or the plan has changed.
          UnavailableError: a survivor does not respond.
        """
        if not request.is_local:
            raise DeniedError(
                "only this node's operator may recover its cluster", hint="run the command on the node's own machine"
            )
        wanted = parse_body(request.body or b"{}", RecoveryRequest)
        async with self._lock:
            if self._lineage.switched.is_set():
                raise UnavailableError("the node is restarting into the successor", hint="try again in a moment")
            return await self._recover(wanted)

    async def _recover(self, wanted: RecoveryRequest) -> RecoveryPlan:
        excluded = frozenset(map(self._find_node, wanted.exclude))
        follow = self._find_node(wanted.follow) if wanted.follow else None
        if self._key.node_id in (*excluded, follow):
            raise UsageError("--exclude and --follow cannot name this node", hint="formation node list shows the other nodes")
        survey = await self._catch_up(excluded, follow)
        action, source = choose(survey, follow=follow)
        if action is Action.NONE:
            return self._describe(action, source, self._local.manifest, self._state.replica) | {"is_done": True}
        if action is Action.FOLLOW:
            successor, pending_count = await self._fetch(source, survey.answers[source].manifest), 0
        else:
            successor, pending_count = await self._found(survey)
        replica = await trio.to_thread.run_sync(self._load, successor)
        shown = self._describe(action, source, successor.manifest, replica) | {"pending_count": pending_count}
        if not wanted.confirm:
            return shown
        if wanted.confirm != shown["plan"]:
            raise ConflictError(
                "the reachable nodes or their VMs have changed since the plan was shown; nothing was changed",
                hint="run formation cluster recover again",
            )
        # A client that disconnects must not leave a node that has announced or switched, but does not restart.
        with trio.CancelScope(shield=True):
            await self._switch(action, successor, survey)
        return shown | {"is_done": True}

    def _find_node(self, wanted: str) -> NodeId:
        view = self._state.view
        known = {
            *view.member_ids(),
            *(node.node_id for node in view.nodes()),
            *(peer.node_id for peer in self._local.p2p.peers()),
        }
        try:
            candidates = [(node_id, self._local.node_name(node_id)) for node_id in known]
            return NodeId(pick_by_name_or_prefix(wanted, candidates=candidates, what="node"))
        except NotFoundError as exc:
            raise NotFoundError(f"no node matches {wanted[:64]!r}", hint="formation node list") from exc

    async def _survey(self, excluded: frozenset[NodeId], follow: NodeId | None = None) -> Survey:
        view, p2p, own_id = self._state.view, self._local.p2p, self._key.node_id
        members = self._members()
        followers = [peer.node_id for peer in p2p.peers() if peer.connected and peer.node_id not in members]
        asked = {*members, *map(NodeId, view.voter_ids()), *followers[:FOLLOWER_COUNT_MAX], *([follow] if follow else [])} - {
            own_id
        }
        answers: dict[NodeId, Answer] = {}

        async def ask(node_id: NodeId) -> None:
            if (answer := await self._lineage.ask(node_id, dialable_addresses(self._local, node_id))) is not None:
                answers[node_id] = answer

        async with trio.open_nursery() as nursery:
            for node_id in sorted(asked):
                nursery.start_soon(ask, node_id)
        status = self._state.status()
        return Survey(
            own_id=own_id,
            manifest=self._local.manifest,
            epoch=status.epoch,
            height=status.height,
            voters=frozenset(NodeId(voter.node_id) for voter in status.voters),
            quorum_size=status.quorum_size,
            members=members,
            answers=answers,
            mute=frozenset(filter(p2p.is_connected, members - answers.keys() - {own_id})),
            announced=frozenset(self._lineage.announced),
            excluded=excluded,
            name_of=self._local.node_name,
        )

    def _members(self) -> frozenset[NodeId]:
        view = self._state.view
        return frozenset(NodeId(node_id) for node_id in view.member_ids() if view.may_write(node_id))

    async def _catch_up(self, excluded: frozenset[NodeId], follow: NodeId | None) -> Survey:
        """Fetch the state of every reachable node of this cluster, and return a survey made afterwards."""
        survey, fetched = await self._survey(excluded, follow), set[NodeId]()
        followers_end_s = trio.current_time() + FETCH_TIMEOUT_S
        for _ in range(SURVEY_COUNT_MAX):
            if survey.has_quorum or follow is not None:
                break
            before = self._state.replica.state.height
            for node_id in sorted(survey.survivors.keys() - fetched):
                await self._catch_up_with_member(node_id)
            # Anyone can connect as a follower, so one that fails or stalls must not stop the recovery.
            for node_id in sorted(survey.peers.keys() - survey.members - fetched):
                with trio.move_on_at(followers_end_s), suppress(FormationError, trio.TooSlowError):
                    await self._state.fetch_from(node_id)
            fetched |= survey.peers.keys()
            if self._state.replica.state.height == before == survey.height:
                break
            survey = await self._survey(excluded, follow)
        return survey

    async def _catch_up_with_member(self, node_id: NodeId) -> None:
        name, reason = self._local.node_name(node_id), "it has certified blocks that it can no longer prove"
        try:
            with trio.fail_after(FETCH_TIMEOUT_S):
                await self._state.fetch_from(node_id)
                if await self._has_certified_blocks_of(node_id):
                    return
        except (FormationError, trio.TooSlowError) as exc:
            reason = str(exc) or "timed out"
        raise UnavailableError(
            f"could not fetch the newer state of {name}: {reason}",
            hint=f"try again, or run the command first on {name}; to go on without that node's state, add --exclude {name}",
        )

    async def _has_certified_blocks_of(self, node_id: NodeId) -> bool:
        """Whether this node holds all that a peer has certified. A restarted peer has forgotten the acks that prove it."""
        protocol = self._state.sync_protocol
        hello = await self._sync_request(node_id, protocol, sync_wire.Hello(self._state.replica.lanes.index.root()))
        assert isinstance(hello, sync_wire.Buckets)
        buckets = sync_wire.differing_buckets(self._state.replica.lanes.index.fingerprints(), hello.fingerprints)
        if not buckets:
            return True
        frontier = await self._sync_request(node_id, protocol, sync_wire.FrontierRequest(buckets))
        assert isinstance(frontier, sync_wire.Frontier)
        replica = self._state.replica
        lanes = ((row, replica.lanes.get(LaneId(row.lane))) for row in frontier.rows if not row.is_frozen)
        return all(
            row.certified_seq <= (0 if lane is None else lane.head_seq) or replica.is_lane_closed(LaneId(row.lane))
            for row, lane in lanes
        )

    async def _sync_request(self, node_id: NodeId, protocol: str, request: sync_wire.Request) -> sync_wire.Answer:
        size_max_bytes = max(sync_wire.OFFER_SIZE_MAX_BYTES, sync_wire.ANSWER_SIZE_MAX_BYTES)
        data = await self._local.p2p.request(node_id, protocol, encode(request), response_size_max_bytes=size_max_bytes)
        return sync_wire.decode_response(data, sync_wire.ANSWER_OF[type(request)])

    async def _found(self, survey: Survey) -> tuple[Successor, int]:
        """Return a new successor, and the number of operations in it that were not final."""
        old, key, replica = self._local.manifest, self._key, self._state.replica
        check_may_found(old, replica, key)
        if old.predecessor is not None and replica.state.height < old.predecessor.height:
            raise ConflictError("this node has not received the cluster's state yet", hint="run the command on another node")
        seat = founder_seat(replica, key, name=self._local.settings.name)
        derive = partial(initial_state, last_state(replica), founder=seat, survivors=tuple(survey.survivors))
        initial = await trio.to_thread.run_sync(derive)
        addresses, now_ms = dialable_addresses(self._local, key.node_id), self._local.now_ms()
        return successor_of(old, initial, key=key, seat=seat, addresses=addresses, now_ms=now_ms), initial.pending_count

    async def _fetch(self, source: NodeId, manifest: Manifest) -> Successor:
        """Fetch the successor's newest checkpoint, so that this node's VMs never meet an empty state."""
        name = self._local.node_name(source)
        try:
            with trio.fail_after(FETCH_TIMEOUT_S):
                while (snapshot := await self._fetch_snapshot(source, manifest)) is None:  # noqa: ASYNC110 - a peer's state
                    await trio.sleep(CHECKPOINT_POLL_S)
        except (DecodeError, UnavailableError, trio.TooSlowError) as exc:
            raise UnavailableError(
                f"could not fetch the successor's state from {name}: {str(exc) or 'timed out'}",
                hint="try again, or choose another of its nodes with --follow NODE",
            ) from exc
        known = {voter.public_key: dialable_addresses(self._local, voter.node_id) for voter in manifest.voters}
        manifest = Manifest(manifest.genesis, manifest.signatures, hints=Hints(known))
        meta, records = empty_replica(manifest, self._key).install_plan(snapshot)
        return Successor(manifest=manifest, meta=meta, buckets=snapshot.buckets, records=records)

    async def _fetch_snapshot(self, source: NodeId, manifest: Manifest) -> Snapshot | None:
        assert manifest.predecessor is not None
        steps = join(
            founders=founders_of(manifest),
            verify=verify_ed25519,
            network_id=manifest.network_id,
            above_height=manifest.predecessor.height,
            held={},
        )
        protocol, request = sync_wire.PROTOCOL + manifest.protocol_suffix, next(steps)
        while True:
            answer = await self._sync_request(source, protocol, request)
            try:
                request = steps.send(answer)
            except StopIteration as end:
                snapshot: Snapshot | None = end.value
                return snapshot

    def _load(self, successor: Successor) -> Replica:
        """Load the successor's state as the next start will, so that the node never moves to one that it cannot read."""
        replica = empty_replica(successor.manifest, self._key)
        try:
            replica.recover_checkpoint(successor.meta, ((n, content) for n, content in successor.buckets.items() if content))
            summarise(replica, replica, own_id=self._key.node_id)
        except (FormationError, AssertionError, LookupError, TypeError, ValueError, AttributeError) as exc:
            # A successor's only voter can sign any bytes as its state.
            raise ConflictError(
                f"the successor's state cannot be read: {str(exc)[:120]}", hint="check that all nodes run the same version"
            ) from exc
        return replica

    def _describe(self, action: Action, source: NodeId, manifest: Manifest, new: Replica) -> RecoveryPlan:
        assert manifest.predecessor is not None
        data_dir, own = self._local.settings.data_dir, self._local.manifest
        summary = summarise(self._state.replica, new, own_id=self._key.node_id)
        planned = [action.value, summary["members"], summary["lost"], summary["lost_vms"], summary["changed_vms"]]
        # A founder's cluster id is not known in advance, because it covers the time and the operations still arriving.
        followed = manifest.network_id if action is Action.FOLLOW else b""
        return {
            **summary,
            "action": action.value,
            "is_done": False,
            "name": manifest.name,
            "network_id": manifest.network_id.hex(),
            "node_id": self._key.node_id,
            "source": self._local.node_name(source),
            "last_height": manifest.predecessor.last_height,
            "dropped_height_count": max(0, self._state.replica.state.height - manifest.predecessor.last_height),
            "pending_count": 0,
            "manifest": str(data_dir / FOLDER / CURRENT / MANIFEST_NAME),
            "old_state": str(state_folder(data_dir, own)),
            "plan": sha256(encode([own.network_id, followed, planned]))[:16].hex(),
        }

    async def _switch(self, action: Action, successor: Successor, survey: Survey) -> None:
        try:
            if action is Action.FOUND:
                await self._announce(survey)
            await trio.to_thread.run_sync(switch_to, successor, self._local.settings.data_dir)
        except FormationError:
            self._lineage.is_founding = False
            await self._survey(survey.excluded)
            raise
        log.warning("cluster.recovered", action=action.value, cluster=successor.manifest.network_id.hex())
        self._lineage.switched.set()

    async def _announce(self, planned: Survey) -> None:
        """Tell the survivors that this node founds the successor. Raises as `choose` if it must not after all."""
        self._lineage.is_founding = True
        survey = await self._survey(planned.excluded)
        for _ in range(CONTENTION_COUNT_MAX):
            founders = other_founders(survey)
            if not founders or min(founders) < survey.own_id:
                break
            await trio.sleep(CONTENTION_PAUSE_S)
            survey = await self._survey(planned.excluded)
        if choose(survey, follow=None)[0] is not Action.FOUND or survey.survivors.keys() != planned.survivors.keys():
            raise ConflictError(
                "the reachable nodes have changed since the plan was shown; nothing was changed",
                hint="run formation cluster recover again",
            )
