"""API routes for the replicated state: status, operations, accounts, values and claims.

Requesting a checkpoint requires the unix socket or an account in `node.admins`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

import trio

from formation.api.accounts import (
    GET_ACCOUNT,
    GET_VALUE,
    LIST_CLAIMS,
    LIST_GRANTS,
    ShownAccount,
    ShownClaim,
    ShownGrants,
    ShownValue,
)
from formation.api.cluster import NamedNode
from formation.api.state import (
    CREATE_CHECKPOINT,
    DIFF_STATE,
    GET_OP,
    GET_STATE,
    LaneDiff,
    LaneHead,
    ShownCheckpoint,
    ShownOp,
    ShownState,
    StateDiff,
)
from formation.core.codec import encode
from formation.core.errors import ConflictError, DecodeError, HostError, QuorumError, UnavailableError, UsageError
from formation.core.event import CheckpointWanted
from formation.core.ids import NodeId, node_id_of
from formation.node.http.route import ApiRoute, Download, RouteRequest, RouteResponse, check_admin, json_route
from formation.node.queries.local import LocalNode
from formation.node.queries.state import StateQueries
from formation.node.queries.storage import full_disk
from formation.node.writes import FINAL_TIMEOUT_S, check_voter, write_final
from formation.state.change_feed import Level
from formation.state.checkpoint.transfer import SnapshotAssembly
from formation.state.checkpoint.tree import BUCKET_COUNT, SnapshotHead
from formation.state.consensus.finality_proof import parse_final_chain
from formation.state.log.block import Entry
from formation.state.proofs import bundles, lookup
from formation.state.replica import sync_wire
from formation.vmm.service.conditions import Conditions

# A voter stores a checkpoint a second or two after it is agreed.
CHECKPOINT_POLL_S = 0.1
# The peer responds from memory.
PEER_TIMEOUT_S = 10.0
# Differing lanes per response. Nodes that are in sync differ only in the few lanes being written.
DIFFERING_COUNT_MAX = 256
# Buckets exported at a time, about 1 MiB of a large state. Other tasks run between batches.
EXPORT_BUCKET_COUNT = 64

_Values = ShownValue | list[ShownValue]


class StateApi:
    """Handlers for the state routes."""

    def __init__(self, local: LocalNode, conditions: Conditions) -> None:
        self._local = local
        self._conditions = conditions
        self._state = local.state
        self._queries = StateQueries(local)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_STATE, self.get_state),
            json_route(DIFF_STATE, self.get_diff, query=("peer",)),
            ApiRoute("GET", "/v1/state/export", self.get_export, answer="application/cbor-seq"),
            json_route(CREATE_CHECKPOINT, self.post_checkpoint),
            json_route(GET_OP, self.get_op),
            ApiRoute("GET", "/v1/ops/{ref}/bundle", self.get_op_bundle, answer="application/cbor-seq"),
            json_route(GET_ACCOUNT, self.get_account),
            json_route(LIST_GRANTS, self.get_grants),
            ApiRoute("GET", GET_VALUE.path, self.get_values, query=("account", "key", "prefix", "level"), answer=_Values),
            json_route(LIST_CLAIMS, self.get_claims, query=("space", "owner"), listed_by="id"),
        )

    # ── replication status ──

    async def get_state(self, _: RouteRequest) -> ShownState:
        """Get the replication status: lanes, consensus, voters, checkpoint and disk usage."""
        return self._queries.state()

    async def get_diff(self, request: RouteRequest) -> StateDiff:
        """Compare this node's lanes and consensus height with a peer's.

        Raises:
          UnavailableError: the peer does not respond, or its response is invalid.
        """
        peer = self._local.find_node(request.query.get("peer", ""))
        if peer == self._local.node_id:
            raise UsageError("the target must be another node, not this one", hint="formation status shows the peers")
        index = self._state.replica.lanes.index
        ours_root, ours_fingerprints = index.root(), index.fingerprints()
        hello = await self._query_peer(peer, sync_wire.Hello(ours_root))
        assert isinstance(hello, sync_wire.Buckets)
        buckets = sync_wire.differing_buckets(ours_fingerprints, hello.fingerprints)
        theirs: tuple[sync_wire.FrontierRow, ...] = ()
        if buckets:
            frontier = await self._query_peer(peer, sync_wire.FrontierRequest(buckets))
            assert isinstance(frontier, sync_wire.Frontier)
            theirs = frontier.rows
        rows = self._differing({row.lane: row for row in theirs}, buckets)
        spine = self._state.replica.spine
        own = NamedNode(node_id=self._local.node_id, name=self._local.settings.name)
        return {
            "node": {**own, "epoch": spine.epoch, "height": spine.final_height, "view": spine.view},
            "peer": {**self._queries.node(peer), "epoch": hello.epoch, "height": hello.height, "view": hello.view},
            "is_same": not rows and hello.height == spine.final_height and hello.epoch == spine.epoch,
            "lane_count": len(rows),
            "lanes": rows[:DIFFERING_COUNT_MAX],
        }

    def _differing(self, theirs: Mapping[bytes, sync_wire.FrontierRow], buckets: bytes) -> list[LaneDiff]:
        index = self._state.replica.lanes.index
        ours = {row.lane: row for row in index.rows(buckets)}
        rows: list[LaneDiff] = []
        for lane in sorted(ours.keys() | theirs.keys()):
            one, other = ours.get(lane), theirs.get(lane)
            if one != other:
                node = self._queries.node(node_id_of(lane[:32]))
                is_forked = one is not None and other is not None and one.seq == other.seq and one.hash != other.hash
                rows.append({"lane": lane.hex(), **node, "here": _row(one), "there": _row(other), "is_forked": is_forked})
        return rows

    async def _query_peer(self, peer: NodeId, request: sync_wire.Request) -> sync_wire.Answer:
        try:
            with trio.fail_after(PEER_TIMEOUT_S):
                data = await self._local.p2p.request(
                    peer, self._state.sync_protocol, encode(request), response_size_max_bytes=sync_wire.ANSWER_SIZE_MAX_BYTES
                )
            return sync_wire.decode_response(data, sync_wire.ANSWER_OF[type(request)])
        except (trio.TooSlowError, UnavailableError) as exc:
            raise UnavailableError(
                f"{self._local.node_name(peer)} did not respond", hint="formation status shows which peers are connected"
            ) from exc
        except DecodeError as exc:
            raise UnavailableError(
                f"{self._local.node_name(peer)} sent an invalid response: {exc.message}",
                hint="check that both nodes run the same version: formation node list",
            ) from exc

    async def get_export(self, _: RouteRequest) -> RouteResponse:
        """Export the newest checkpoint with its proof.

        Raises:
          ConflictError: this node has not stored a checkpoint yet.
        """
        offer = self._state.replica.snapshot_offer()
        head = self._state.replica.checkpoint_head
        if not offer.proof or head is None:
            raise ConflictError(
                "this node has not stored a checkpoint yet",
                hint="the cluster creates one after a minute of activity or 50,000 operations",
            )
        return Download("application/cbor-seq", self._export(bundles.state_bundle_head(self._local.manifest, offer), head))

    async def _export(self, begin: bytes, head: SnapshotHead) -> AsyncIterator[bytes]:
        yield begin
        for first in range(0, BUCKET_COUNT, EXPORT_BUCKET_COUNT):
            numbers = range(first, first + EXPORT_BUCKET_COUNT)
            contents = await self._state.read_buckets(numbers)
            held = dict(zip(numbers, contents, strict=True))
            if len(SnapshotAssembly(head, held=held.items()).kept) != len(held):
                # The node has stored a newer checkpoint, so the remaining buckets do not match those already sent.
                raise UnavailableError("a newer checkpoint replaced the one that was being exported", hint="try again")
            yield bundles.bucket_values(held.items())

    async def post_checkpoint(self, request: RouteRequest) -> ShownCheckpoint:
        """Create a checkpoint, and wait until this node has stored it.

        Raises:
          DeniedError: the caller is not an admin, or this node is not a voter.
          ConflictError: the last checkpoint is too recent.
          QuorumError: the voters did not agree in time.
        """
        check_admin(request, "request a checkpoint")
        check_voter(self._local)
        await write_final(self._local, CheckpointWanted(), "checkpoint")
        height = self._state.replica.due_checkpoint_height
        with trio.move_on_after(FINAL_TIMEOUT_S):
            while self._state.status().checkpoint_height < height:  # noqa: ASYNC110 - stored in a turn of its own, no event says so
                await trio.sleep(CHECKPOINT_POLL_S)
        shown = self._queries.checkpoint()
        if shown is None or shown["height"] < height:
            if self._conditions.is_full(self._local.node_id):
                disk = full_disk(self._local, self._conditions, self._local.node_id)
                raise HostError(f"the checkpoint waits, because {disk.text}", hint=disk.hint)
            raise QuorumError(
                "the voters did not agree on the checkpoint in time",
                hint="the checkpoint completes when a quorum is online: formation state status",
            )
        return shown

    # ── operations ──

    async def get_op(self, request: RouteRequest) -> ShownOp:
        """Get an operation with its level, its signers, and the reason if it is void."""
        ref, entry = await self._find_op(request.path["ref"])
        replica = self._state.replica
        found = lookup.report(replica, entry, ref)
        signers: list[str] = []
        if found.level is Level.FINAL:
            proofs = lookup.proofs_of(replica, ref)
            if proofs.final:
                votes = parse_final_chain(proofs.final).certificate.votes
                committee = replica.committee_of(votes[0].vote.epoch)
                signers = [self._local.node_name(committee.node_ids[vote.vote.voter]) for vote in votes]
        return self._queries.op(found, final_signers=signers)

    async def get_op_bundle(self, request: RouteRequest) -> RouteResponse:
        """Export a file that proves an operation's level.

        Raises:
          ConflictError: this node has no proof for the operation.
        """
        ref, entry = await self._find_op(request.path["ref"])
        replica = self._state.replica
        lookup.report(replica, entry, ref)
        proofs = lookup.proofs_of(replica, ref)
        last_seq = lookup.last_seq_wanted(ref, proofs)
        raws = await self._state.read_blocks(
            ref.lane, first_seq=ref.seq, last_seq=last_seq, size_max_bytes=bundles.OP_BLOCKS_SIZE_MAX_BYTES
        )
        bundle = lookup.make_op_bundle(ref, lookup.entries_from(replica, ref, raws, last_seq), proofs)

        async def chunks() -> AsyncIterator[bytes]:
            yield bundles.encode_op_bundle(self._local.manifest, replica.links, bundle)

        return Download("application/cbor-seq", chunks())

    async def _find_op(self, text: str) -> tuple[lookup.OpRef, Entry]:
        replica = self._state.replica
        ref = lookup.op_ref(replica, self._state.newest_blocks(), text)
        entry = lookup.block_in_memory(replica, ref, self._state.newest_blocks())
        if entry is None:
            raws = await self._state.read_blocks(ref.lane, first_seq=ref.seq, last_seq=ref.seq, size_max_bytes=1)
            entry = lookup.block_of_journal(replica, ref, raws)
        return ref, entry

    # ── accounts, values, claims ──

    async def get_account(self, request: RouteRequest) -> ShownAccount:
        """Get an account's current keys, delegations, handle and quota usage."""
        return self._queries.account(request.path["id"])

    async def get_grants(self, request: RouteRequest) -> ShownGrants:
        """List the roles granted on a VM."""
        return self._queries.grants(self._local.find_vm(request.path["ref"]).vm_id)

    async def get_values(self, request: RouteRequest) -> _Values:
        """Get one of an account's values by `key`, or all whose key starts with `prefix`."""
        account_id, key = request.query.get("account", ""), request.query.get("key", "")
        level = _level(request.query.get("level", Level.CERTIFIED.value))
        if key:
            return self._queries.value(account_id, key, level=level)
        return self._queries.values(account_id, prefix=request.query.get("prefix", ""), level=level)

    async def get_claims(self, request: RouteRequest) -> list[ShownClaim]:
        """List the active claims, optionally filtered by space and owner."""
        return self._queries.claims(space=request.query.get("space", ""), owner=request.query.get("owner", ""))


def _level(text: str) -> Level:
    try:
        return Level(text)
    except ValueError as exc:
        raise UsageError(f"unknown level {text[:20]!r}", hint=f"levels are {', '.join(Level)}") from exc


def _row(row: sync_wire.FrontierRow | None) -> LaneHead | None:
    if row is None:
        return None
    return {"head_seq": row.seq, "certified_seq": row.certified_seq, "is_frozen": row.is_frozen}
