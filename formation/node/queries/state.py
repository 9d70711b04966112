"""Builds API responses about replication, voters, accounts, values, claims and operations. Read-only and local."""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

from formation.api.accounts import ShownAccount, ShownClaim, ShownGrant, ShownGrants, ShownValue
from formation.api.cluster import NamedNode, ShownVoters, VoterProposal, VoterSeat
from formation.api.state import BannedNode, ShownCheckpoint, ShownLane, ShownOp, ShownState
from formation.core.clock import hlc_ms
from formation.core.errors import NotFoundError, UsageError
from formation.core.event import event_fields
from formation.core.event.state import Seat
from formation.core.ids import check_label, node_id_of, public_key_of_account, public_key_of_node
from formation.core.manifest import without_placeholders
from formation.core.spec import ValueRecord
from formation.node.http.sse import json_fields
from formation.node.queries.local import LocalNode
from formation.state.change_feed import Level
from formation.state.consensus.equivocation import parse_equivocation
from formation.state.consensus.finality_proof import parse_final_chain
from formation.state.log.block import lane_incarnation
from formation.state.log.chain import Lane
from formation.state.machine.claims import SPACES, Lease
from formation.state.proofs.lookup import OpFound
from formation.state.view import View

# Lanes per response, largest lag first. An idle cluster has one lane per node.
LANE_COUNT_MAX = 256
# Values or claims per response: a few MiB of JSON.
LISTED_COUNT_MAX = 4_096
_SEAT = re.compile(r"([^=@\s]+)=([^=@\s]+)@(\S+)")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class StateQueries:
    """State queries for the API."""

    local: LocalNode

    @property
    def view(self) -> View:
        """The current view of the replicated state."""
        return self.local.state.view

    # ── replication status ──

    def state(self) -> ShownState:
        """Return the replication status: lanes, consensus, voters, checkpoint and disk usage."""
        service = self.local.state
        status, replica = service.status(), service.replica
        now_ms = self.local.now_ms()
        lanes = sorted(
            (self._lane(lane, now_ms) for lane in replica.lanes),
            key=lambda lane: (-lane["lag_count"], lane["name"], -lane["opened_ms"]),
        )
        return {
            "network_id": self.local.manifest.network_id.hex(),
            "node_id": self.local.node_id,
            "name": self.local.settings.name,
            "is_voter": status.is_voter,
            "may_write": status.may_write,
            "epoch": status.epoch,
            "has_quorum": status.has_quorum,
            "quorum_size": status.quorum_size,
            "is_level": status.is_level,
            "observed_count": status.observed_count,
            "certified_count": status.certified_count,
            "final_count": status.final_count,
            "uncertified_count": status.uncertified_count,
            "uncovered_count": status.uncovered_count,
            "spine": {
                "height": status.height,
                "view": status.spine_view,
                "time_ms": status.spine_time_ms,
                "is_waiting": replica.spine.is_waiting,
                "silent": [self.local.node_name(node_id) for node_id in status.silent_voters],
            },
            "voters": self.seats(),
            "lane_count": len(lanes),
            "lanes": lanes[:LANE_COUNT_MAX],
            "banned": self._banned(),
            "checkpoint": self.checkpoint(),
            "disk_size_bytes": service.store_size_bytes,
            "clock_ahead_ms": status.clock_ahead_ms,
            "dropped_frame_count": status.dropped_frame_count,
        }

    def _banned(self) -> list[BannedNode]:
        """List keys banned for equivocation, with the final height of the ban (0 if only this node knows of it so far)."""
        replica = self.local.state.replica
        found = dict.fromkeys(replica.lanes.banned_keys, ("two blocks", 0))
        found |= {parse_equivocation(raw).key: ("two votes", 0) for raw in replica.equivocations.pending()}
        found |= {key: ("two votes", height) for key, (height, _) in replica.state.banned.items()}
        return [{**self.node(node_id_of(key)), "why": why, "height": height} for key, (why, height) in sorted(found.items())]

    def _lane(self, lane: Lane, now_ms: int) -> ShownLane:
        oldest = lane.tail.get(lane.final_seq + 1) or lane.chain.get(lane.final_seq + 1)
        if lane.evidence is not None:
            condition = "forked"
        else:
            condition = "left" if self.local.state.replica.lanes.is_superseded(lane.id) else "open"
        return {
            "lane": lane.id.hex(),
            **self.node(lane.node_id),
            "opened_ms": hlc_ms(int.from_bytes(lane_incarnation(lane.id)[:8], "big")),
            "condition": condition,
            "head_seq": lane.head_seq,
            "certified_seq": lane.certified_seq,
            "final_seq": lane.final_seq,
            "lag_count": lane.head_seq - lane.final_seq,
            "lag_ms": 0 if oldest is None else max(0, now_ms - hlc_ms(oldest.block.hlc)),
        }

    def checkpoint(self) -> ShownCheckpoint | None:
        """Return the newest stored checkpoint, if there is one."""
        replica = self.local.state.replica
        ref = parse_final_chain(replica.checkpoint_proof).first.proposal if replica.checkpoint_proof else None
        if ref is None or ref.checkpoint is None:
            return None
        age_ms = max(0, self.local.now_ms() - ref.time_ms)
        return {"height": ref.checkpoint.height, "root": ref.checkpoint.root.hex(), "time_ms": ref.time_ms, "age_ms": age_ms}

    # ── committee ──

    def seats(self) -> list[VoterSeat]:
        """List the voters and whether each is online."""
        committee = self.local.state.replica.state.committee
        return [
            {
                "name": voter.name,
                "node_id": voter.node_id,
                "addresses": list(without_placeholders(seat.addresses)),
                "online": voter.is_online,
                "last_ack_age_s": voter.last_ack_age_s,
            }
            for voter, seat in zip(self.local.state.status().voters, committee.seats, strict=True)
        ]

    def voters(self, proposals: list[VoterProposal]) -> ShownVoters:
        """Return the committee, the pending and decided changes, and the admitted non-voters."""
        state = self.local.state.replica.state
        committee = state.committee
        decision = committee.decision
        return {
            "epoch": committee.committee.epoch,
            "quorum_size": committee.committee.quorum_size,
            "seats": self.seats(),
            "decided": None
            if decision is None
            else {"height": decision.height, "command": command_of(committee.seats, decision.seats)},
            "admitted": [
                {**self.node(node_id_of(key)), "by": self.local.node_name(by), "by_id": by}
                for key, by in sorted(state.admitted.items())
            ],
            "height": state.height,
            "proposals": proposals,
        }

    def node(self, node_id: str) -> NamedNode:
        """Return a node's id with its name."""
        return {"node_id": node_id, "name": self.local.node_name(node_id)}

    # ── accounts, values, claims ──

    def account(self, account_id: str) -> ShownAccount:
        """Return an account's keys, delegations and usage, or raise `UsageError` for an invalid id."""
        public_key_of_account(account_id)
        state = self.local.state.replica.state
        accounts = state.accounts
        known = next((record for record in self.view.accounts() if record.account_id == account_id), None)
        objects, size_bytes = state.quotas.used(account_id)
        recovery_key = accounts.recovery_key(account_id)
        return {
            "account_id": account_id,
            "label": known.label if known is not None else "",
            "handle": self.local.handle_of(account_id),
            "key": accounts.key_in_force(account_id).hex(),
            "is_rotated": accounts.key_in_force(account_id) != public_key_of_account(account_id),
            "recovery_key": recovery_key.hex(),
            "delegations": [
                {
                    **self.node(node_id),
                    "verbs": sorted(given.verbs),
                    "prefix": given.prefix,
                    "expires_ms": given.expires_ms,
                    "has_ended": given.expires_ms <= state.time_ms,
                }
                for node_id, given in accounts.delegations(account_id)
            ],
            "object_count": objects,
            "size_bytes": size_bytes,
            "spine_time_ms": state.time_ms,
        }

    def grants(self, vm_id: str) -> ShownGrants:
        """Return a VM's owner and granted roles."""
        grants: list[ShownGrant] = [
            {"account_id": account_id, "role": role.name.lower(), "handle": self.local.handle_of(account_id)}
            for account_id, role in self.view.grants(vm_id)
        ]
        owner = self.view.owner(vm_id) or ""
        return {
            "vm_id": vm_id,
            "owner": owner,
            "owner_handle": self.local.handle_of(owner),
            "offered_to": self.view.heir(vm_id),
            "grants": grants,
        }

    def values(self, account_id: str, *, prefix: str, level: Level) -> list[ShownValue]:
        """List an account's values whose key starts with `prefix`.

        Raises:
          UsageError: the account id is invalid, or too many values match.
        """
        public_key_of_account(account_id)
        found = [_value(record) for record in self.view.values(account_id, level) if record.key.startswith(prefix)]
        return _listed(found, "values", "use a longer prefix")

    def value(self, account_id: str, key: str, *, level: Level) -> ShownValue:
        """Return one of an account's values.

        Raises:
          UsageError: the account id is invalid.
          NotFoundError: the key does not exist.
        """
        public_key_of_account(account_id)
        record = self.view.value(account_id, key, level)
        if record is None:
            raise NotFoundError(f"the account has no value {key!r}", hint="formation value list")
        return _value(record)

    def claims(self, *, space: str, owner: str) -> list[ShownClaim]:
        """List the claims that have not expired in consensus time.

        Raises:
          UsageError: the space is unknown, or too many claims match.
        """
        if space and space not in SPACES:
            raise UsageError(f"unknown claim space {space[:32]!r}", hint=f"spaces are {', '.join(sorted(SPACES))}")
        state = self.local.state.replica.state
        claims = state.claims
        found = []
        for identity in sorted(claims.ids()):
            in_space, _, key = identity.partition("/")
            lease = claims.holder(in_space, key, state.time_ms) if space in ("", in_space) else None
            if lease is not None and owner in ("", lease.owner):
                found.append(self._claim(in_space, key, lease, state.time_ms))
        return _listed(found, "claims", "filter by space or owner")

    def _claim(self, space: str, key: str, lease: Lease, spine_ms: int) -> ShownClaim:
        is_account = lease.owner.startswith("did:key:")
        return {
            "id": f"{space}/{key}",
            "space": space,
            "key": key,
            "owner": lease.owner,
            "owner_name": self.local.handle_of(lease.owner) if is_account else self.local.node_name(lease.owner),
            "fence": list(lease.fence),
            "granted_ms": lease.granted_ms,
            "expires_ms": lease.expires_ms,
            "left_ms": max(0, lease.expires_ms - spine_ms) if lease.expires_ms else None,
            "note": lease.note,
        }

    # ── operations ──

    def op(self, found: OpFound, *, final_signers: Sequence[str]) -> ShownOp:
        """Return an operation's API representation, including its level."""
        op = found.op
        seats = self.local.state.replica.state.committee.seats
        return {
            "op": str(found.ref),
            "lane": found.ref.lane.hex(),
            "seq": found.ref.seq,
            "index": found.ref.index,
            "verb": op.verb,
            "object_id": op.object_id,
            "class": "O" if op.is_ordered else "C",
            "fields": {} if op.event is None else json_fields(event_fields(op.event)),
            "node_id": op.node_id,
            "node": self.local.node_name(op.node_id),
            "account": op.account,
            "is_delegated": op.is_delegated,
            "trace_id": op.trace_id,
            "at_ms": hlc_ms(op.hlc),
            "level": found.level.value,
            "signers": [seats[voter].name for voter in found.signers],
            "quorum_size": self.local.state.status().quorum_size,
            "height": found.height,
            "final_index": found.final_index,
            "final_signers": list(final_signers),
            "void": found.void,
            "gossip_topic": self.local.state.gossip_topic_of(found.ref.lane, found.ref.seq),
        }


def parse_seat(text: str) -> Seat:
    """Parse `NAME=NODE_ID@MULTIADDR[,MULTIADDR…]`, or raise `UsageError`."""
    match = _SEAT.fullmatch(text)
    if match is None:
        raise UsageError(f"invalid voter {text[:120]!r}", hint="use the form NAME=NODE_ID@/ip4/192.0.2.1/tcp/4700")
    name, node_id, addresses = match[1], match[2], tuple(match[3].split(","))
    if not all(address.startswith("/") for address in addresses):
        raise UsageError(f"voter {name}: {match[3][:80]!r} is not a multiaddr", hint="for example: /ip4/192.0.2.1/tcp/4700")
    return Seat(check_label(name, what="voter name"), public_key_of_node(node_id), addresses)


def seat_text(seat: Seat) -> str:
    """Format a seat in the syntax of `parse_seat`."""
    return f"{seat.name}={node_id_of(seat.public_key)}@{','.join(seat.addresses)}"


def command_of(seats: Sequence[Seat], wanted: Sequence[Seat]) -> str:
    """Return the command that proposes changing the committee from `seats` to `wanted`."""
    gone = [seat for seat in seats if seat not in wanted]
    new = sorted((seat for seat in wanted if seat not in seats), key=lambda seat: seat.name)
    if not gone:
        return " ".join(["formation voter add", *map(seat_text, new)])
    if not new:
        return " ".join(["formation voter remove", *(seat.name for seat in gone)])
    if len(gone) == len(new):
        pairs = (part for old, fresh in zip(gone, new, strict=True) for part in (old.name, seat_text(fresh)))
        return " ".join(["formation voter replace", *pairs])
    # Only the API, not the CLI, can add and remove different numbers of voters at once.
    return f"POST /v1/voters add {' '.join(map(seat_text, new))} remove {' '.join(seat.name for seat in gone)}"


def text_of(value: bytes | None) -> str | None:
    """Return a value as text; None if it is not UTF-8."""
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        return None


def _value(record: ValueRecord) -> ShownValue:
    return {
        "account": record.account,
        "key": record.key,
        "value_base64": None if record.value is None else base64.b64encode(record.value).decode(),
        "text": text_of(record.value),
        "count": record.count,
        "seen": [dot.hex() for dot in record.seen],
    }


def _listed(found: list[T], what: str, hint: str) -> list[T]:
    if len(found) > LISTED_COUNT_MAX:
        raise UsageError(f"cannot list {len(found)} {what}: the limit is {LISTED_COUNT_MAX} per response", hint=hint)
    return found
