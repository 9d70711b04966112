"""Connects to the machines that were invited with `--dial`, because they cannot connect to a cluster behind NAT.

Rules, derived from the final state alone, so that they hold on every member and after every restart:

1. While the invitation is open, the voters dial its address and expect its key. Only the token's holder can complete that
   handshake. The node that keeps the account key of a same-owner invitation dials too.
2. They go on until the new node has run, for a day at most, so that an interrupted `formation join` can be repeated.
3. Every member dials the new node there, for as long as that node is a member.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import structlog
import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.event import Topic
from formation.core.ids import NodeId, node_id_of
from formation.node.features.cluster.owner_keys import DIRECTORY_NAME, RESUME_MS_MAX
from formation.node.queries.local import LocalNode
from formation.p2p.limits.backoff import Backoff
from formation.state.change_feed import ChangeFilter, Level
from formation.state.machine.cluster.invitations import Invitation, Status

# Addresses that one node dials. Each costs a connection, or a few packets per retry.
TARGET_COUNT_MAX = 64
# A user waits this long at most for `formation join`, or for a restarted node to be back.
RETRY_FIRST_S, RETRY_MAX_S = 0.5, 5.0
# A machine that stays away for long is tried less often.
ABSENT_AFTER_S, RETRY_ABSENT_S = 3600.0, 20.0
# Covers a lookup in DNS and a handshake.
DIAL_TIMEOUT_S = 15.0
# Covers expiry, account keys, and changes that arrive with a snapshot.
POLL_S = 10.0
_WANTED = ChangeFilter(topics=frozenset({Topic.COMMITTEE}), levels=frozenset({Level.FINAL}))

log = structlog.get_logger(__name__)


class InvitedPeer(NamedTuple):
    """A peer to stay connected to."""

    node_id: NodeId
    address: str
    is_member: bool
    """False: the id is that of an invitation's key."""


def check_dial_count(local: LocalNode) -> None:
    """Raise ConflictError unless the members can dial one more machine, which takes two targets while it joins."""
    if len(_members(local)) + 2 * (len(_joining(local)) + 1) > TARGET_COUNT_MAX:
        raise ConflictError(
            "the cluster dials too many machines already",
            hint="revoke unused invitations, or invite without --dial: the new machine can connect to one of those servers",
        )


def _members(local: LocalNode) -> list[Invitation]:
    joined = local.state.replica.state.invitations.members
    return [each for _, each in sorted(joined.items()) if each.dial and local.state.view.may_write(each.node_id)]


def _joining(local: LocalNode) -> list[Invitation]:
    invitations, now_ms = local.state.replica.state.invitations, local.now_ms()
    return [
        *(each for each in invitations.issued.values() if each.dial and invitations.status(each, now_ms) is Status.OPEN),
        *(e for e in _members(local) if local.state.view.node(e.node_id) is None and now_ms < e.redeemed_ms + RESUME_MS_MAX),
    ]


def targets(local: LocalNode) -> list[InvitedPeer]:
    """Return the peers that this node dials now."""
    found = [InvitedPeer(NodeId(each.node_id), each.dial, True) for each in _members(local) if each.node_id != local.node_id]
    is_voter = local.node_id in local.state.view.voter_ids()
    joining = (e for e in _joining(local) if is_voter or (local.settings.data_dir / DIRECTORY_NAME / e.key.hex()).exists())
    found += [InvitedPeer(node_id_of(each.key), each.dial, False) for each in joining]
    return found[:TARGET_COUNT_MAX]


class DialOut:
    """Keeps one task for each target."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._changed = trio.Event()
        self._rng = random.Random(local.node_id)  # noqa: S311 - only jitter

    async def run(self) -> None:
        """Follow the state until cancelled."""
        scopes: dict[InvitedPeer, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            while True:
                self._changed, wanted = trio.Event(), targets(self._local)
                self._local.p2p.set_expected(frozenset(each.node_id for each in wanted if not each.is_member))
                for ended in [each for each in scopes if each not in wanted]:
                    scopes.pop(ended).cancel()
                for target in wanted:
                    if target not in scopes:
                        scopes[target] = trio.CancelScope()
                        nursery.start_soon(self._keep_connected, target, scopes[target])
                with trio.move_on_after(POLL_S):
                    await self._changed.wait()

    async def _watch(self) -> None:
        async for _ in self._local.state.changes(wanted=_WANTED):
            self._changed.set()

    async def _keep_connected(self, target: InvitedPeer, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                await self._connect(target)
                await self._local.p2p.wait_disconnected(target.node_id)
                await trio.sleep(RETRY_FIRST_S)

    async def _connect(self, target: InvitedPeer) -> None:
        backoff, begun_s, reported = Backoff(self._rng, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S), trio.current_time(), False
        while True:
            try:
                with trio.fail_after(DIAL_TIMEOUT_S):
                    return await self._local.p2p.connect_at(target.node_id, target.address, is_remembered=target.is_member)
            except (FormationError, trio.TooSlowError) as exc:
                if not reported:
                    log.info("node.dialling", address=target.address, reason=str(exc) or "timed out")
                reported = True
            await trio.sleep(RETRY_ABSENT_S if trio.current_time() - begun_s > ABSENT_AFTER_S else backoff.next_wait_s())
