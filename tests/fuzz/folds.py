"""Fuzz the final state: every validated operation can be applied, read, and transferred in a snapshot.

An exception in the fold would occur on every replica at the same height and after every restart, so one operation could halt
the cluster permanently. This module generates every event from every kind of writer, with mutated fields and object ids.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any

from formation.core.clock import COUNTER_BITS
from formation.core.codec import Context, decode, encode, encode_plain, sha256, sign_value
from formation.core.errors import DecodeError
from formation.core.event import (
    EVENT_TYPES,
    ClaimTransferred,
    DelegationGiven,
    Event,
    GrantGiven,
    GrantRevoked,
    ImageBuilt,
    OwnershipTransferred,
    RecordKind,
    VmRequested,
    Writer,
)
from formation.core.ids import account_id_of, vm_id_of
from formation.core.intent import Intent, SignedIntent
from formation.core.spec import NodeRecord, VmRecord
from formation.net.config.acl import Networks
from formation.net.config.acl_feed import read_networks
from formation.net.config.firewall import write_table
from formation.net.config.ipam import vm_address
from formation.net.config.plan import ObservedMesh, derive, plan
from formation.net.dns.index import Names
from formation.net.dns.records import Kind
from formation.net.dns.zone import Zone
from formation.state.checkpoint.tree import ITEM_SIZE_MAX_BYTES, StateTree
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import Entry, ValidatedOp, lane_id, make_incarnation, parse_block
from formation.state.log.op import PlainOp
from formation.state.log.validate import validate_block
from formation.state.machine.apply import State
from formation.state.view import View
from formation.vmm.allocator.replicas import count_replicas, read_replica
from formation.vmm.allocator.scoring import NOTHING, Constraints, add, place, promised
from tests.fuzz.mutations import EDGE_TEXTS, cose, edit_value
from tests.unit.state.replicas import KEYS, NETWORK_ID, NOW_MS, USERS, node_id, seats, signer
from tests.wire.state_values import VALUES

HEIGHT_COUNT = 12
BLOCK_COUNT_MAX = 8
OP_COUNT_MAX = 3
AUTHOR_COUNT = 6
"""Four of the authors are voters."""
HEIGHT_STEPS_MS = (0, 10, 10, 1_000, 1_000, 60_000, 3_600_000)

Covered = Sequence[tuple[Entry, Sequence[ValidatedOp]]]


class _NothingObserved:
    def observed_ops(self, record: RecordKind, object_id: str) -> tuple[ValidatedOp, ...]:
        return ()

    def observed_ids(self, record: RecordKind) -> tuple[str, ...]:
        return ()


class Side:
    """One replica's state, optionally initialised from another's tree."""

    def __init__(self, other: StateTree | None = None) -> None:
        self.tree = StateTree()
        self.state = State(CommitteeState(seats(4)), genesis_hash=NETWORK_ID, read_item=self.tree.get, verify=lambda *_: True)
        self._view = View(self.state, _NothingObserved())
        if other is not None:
            items = list(other.items())
            self.tree.update({(item.section, item.id): item.value for item in items})
            self.state.load_items((item.section, item.id, item.value) for item in items)

    def fold(self, covered: Covered, *, view: int, time_ms: int) -> list[str]:
        """Apply one height and return the verdicts."""
        state = self.state
        state.begin_height(height=state.height + 1, hash_=sha256(bytes((view,))), time_ms=time_ms, view=view, epoch=0)
        verdicts: list[str] = []
        for block, ops in covered:
            verdicts += state.apply_block(block.hash, ops, index=len(verdicts))
        state.note_checkpoint()
        changed = state.take_dirty()
        assert max((len(value) for value in changed.values() if value is not None), default=0) < ITEM_SIZE_MAX_BYTES
        self.tree.update(changed)
        return verdicts

    def look(self, now_ms: int) -> None:
        """Read every record, and run the mesh, DNS, placement and scaling code on the result."""
        view = self._view
        vms, nodes = view.vms(), view.nodes()
        assert vms == View(self.state, _NothingObserved()).vms(), "a change was missed"
        for read in (view.images, view.accounts, view.image_tags):
            read()
        for account in map(account_id_of, USERS):
            view.values(account)
        for each in self.state.object_ids(RecordKind.NODE):
            view.sharing(each)
        _join_mesh(nodes, vms, read_networks(view), now_ms)
        self._name(nodes, vms)
        promises = {}
        for vm in vms:
            if vm.placement is not None:
                promises[vm.placement.node_id] = add(
                    promises.get(vm.placement.node_id, NOTHING), vm.spec.reserved(promised(vm))
                )
        for vm in vms:
            wants = Constraints(require=vm.spec.require, apart=vm.spec.apart, shares=vm.spec.shares)
            place(vm.vm_id, vm.spec.resources, nodes=nodes, promises=promises, wants=wants)
            if vm.spec.scaling is not None:
                count_replicas(vm.spec.scaling, [read_replica(vm)], now_ms=now_ms)

    def _name(self, nodes: Sequence[NodeRecord], vms: Sequence[VmRecord]) -> None:
        names = Names(founders={}, mesh_address=partial(vm_address, NETWORK_ID))
        for node in nodes:
            names.put_node(node.node_id, node)
        for vm in vms:
            names.put_vm(vm.vm_id, vm)
        for claim_id in self.state.claims.ids():
            space, _, key = claim_id.partition("/")
            if space in ("handle", "name"):
                names.put_claim(space, key, self._view.lease(space, key))
        zone = Zone(names, suffix="zone")
        for listed in names.listing():
            for kind in Kind:
                zone.find((*(label.encode() for label in listed.name.split(".")), b"zone"), kind, is_here=True)


def _join_mesh(nodes: Sequence[NodeRecord], vms: Sequence[VmRecord], networks: Networks, now_ms: int) -> None:
    """Plan each node's mesh and packet filter."""
    for own_id in map(node_id, range(AUTHOR_COUNT)):
        attached = [vm.vm_id for vm in vms if vm.placement is not None and vm.placement.node_id == own_id]
        wanted = derive(own_id=own_id, network_id=NETWORK_ID, nodes=nodes, vms=vms, attached=attached, networks=networks)
        plan(wanted, ObservedMesh(), now_ms=now_ms)
        write_table(wanted.policy, tunnel="wg0")


def live(rng: Random, height_count: int = HEIGHT_COUNT) -> list[str]:
    """Apply random heights, and check that a replica that joins midway reaches the same state. Exceptions propagate.

    Returns:
      All verdicts.
    """
    liar = _Liar(rng)
    sides = [Side()]
    verdicts: list[str] = []
    time_ms = NOW_MS
    for view in range(1, height_count + 1):
        covered = [(block, validate_block(block, lambda _: True)) for block in liar.blocks(time_ms)]
        for block, ops in covered:
            if rng.random() < 0.7:
                sides[0].state.certify(block.hash, ops)
        sides[0].look(time_ms)
        time_ms += rng.choice(HEIGHT_STEPS_MS)
        said = [side.fold(covered, view=view, time_ms=time_ms) for side in sides]
        assert all(each == said[0] for each in said)
        assert len({side.tree.root() for side in sides}) == 1
        verdicts += said[0]
        if view == height_count // 2:
            sides.append(Side(sides[0].tree))
        for side in sides:
            side.look(time_ms)
    return verdicts


class _Liar:
    """Generates valid and nearly valid operations."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._count = 0
        self._vm_ids: list[str] = []
        self._now_ms = NOW_MS

    def blocks(self, now_ms: int) -> list[Entry]:
        """Return the blocks of one height."""
        self._now_ms = now_ms
        made = [self._block() for _ in range(self._rng.randrange(1, BLOCK_COUNT_MAX))]
        return [block for block in made if block is not None]

    def _block(self) -> Entry | None:
        rng = self._rng
        # Most events are void until a VM exists.
        cls = rng.choice(EVENT_TYPES) if self._vm_ids and rng.random() < 0.9 else VmRequested
        vm_id = rng.choice(self._vm_ids or ["vm-" + "a" * 16])
        # Usually use the same author for a VM, so that it holds the lease and its reports count.
        author = sum(vm_id.encode()) % AUTHOR_COUNT if rng.random() < 0.8 else rng.randrange(AUTHOR_COUNT)
        ops = [self._op(cls, vm_id) for _ in range(rng.randrange(1, OP_COUNT_MAX + 1))]
        self._count += 1
        lane = lane_id(KEYS[author], make_incarnation(1 << 16, 0))
        hlc = (self._now_ms << COUNTER_BITS) + self._count
        try:
            payload = encode_plain([lane, self._count, b"p" * 32, hlc, [0, NETWORK_ID], [], cls.topic.value, ops])
            return parse_block(cose(payload, bytes(64)), network_id=NETWORK_ID)
        except DecodeError:
            return None

    def _op(self, cls: type[Event], vm_id: str) -> PlainOp:
        rng = self._rng
        user, other = rng.sample(USERS, 2)
        body = decode(VALUES[cls.verb][1], dict) | self._sensible(cls, account_id_of(other))
        if rng.random() < 0.4:
            body = edit_value(rng, body)
        object_id = self._object_id(cls, vm_id, account_id_of(user))
        if cls.writer is not Writer.ACCOUNT and (cls.writer is not Writer.ANY or rng.random() < 0.5):
            return [cls.op_class.value, cls.verb, object_id, body, None, None]
        if cls.is_delegable and rng.random() < 0.3:
            return [cls.op_class.value, cls.verb, object_id, body, user, None]
        signed_intent = self._make_intent(cls, "" if cls is VmRequested else object_id, encode_plain(body), user)
        if cls is VmRequested:
            object_id = vm_id_of(signed_intent.digest)
            self._vm_ids.append(object_id)
        return [cls.op_class.value, cls.verb, object_id, None, None, signed_intent.signed.raw]

    def _sensible(self, cls: type[Event], other: str) -> dict[str, Any]:
        """Return the field values that the event needs in order to take effect."""
        node = node_id(self._rng.randrange(AUTHOR_COUNT))
        if cls is DelegationGiven:
            verbs = sorted(each.verb for each in EVENT_TYPES if each.is_delegable)
            return {"node_id": node, "verbs": verbs, "prefix": "", "expires_ms": self._now_ms + 10_000_000}
        if cls is ClaimTransferred:
            return {"to": self._rng.choice((node, other))}
        if cls is ImageBuilt:
            return {"built_by": node}
        if cls is OwnershipTransferred:
            # Either an offer to another account, or its acceptance.
            return {"to": account_id_of(self._rng.choice(USERS))}
        return {"account": other} if cls in (GrantGiven, GrantRevoked) else {}

    def _object_id(self, cls: type[Event], vm_id: str, account_id: str) -> str:
        """Return a plausible object id for the event, or sometimes an edge case."""
        rng = self._rng
        if rng.random() < 0.1:
            return rng.choice(EDGE_TEXTS)
        node = node_id(rng.randrange(AUTHOR_COUNT))
        claims = (f"placement/{vm_id}", "placement/", "handle/ada", "name/a.b", "address/10.0.0.1", "seat/a")
        of_record = {
            RecordKind.NODE: (node,),
            RecordKind.ACCOUNT: (vm_id,) if cls.role is not None else (account_id,),
            RecordKind.IMAGE: ("sha256:" + "0" * 64,),
            RecordKind.VM: (vm_id,),
            RecordKind.VALUE: (f"{account_id}/k", f"{account_id}/image/web:1"),
            RecordKind.CLAIM: claims,
            RecordKind.COMMITTEE: ("epoch/1", "root", "checkpoint", node, node),
            RecordKind.CELL: ("cell/a",),
        }
        return rng.choice(of_record[cls.record])

    def _make_intent(self, cls: type[Event], object_id: str, body: bytes, user: bytes) -> SignedIntent:
        self._count += 1
        intent = Intent(
            account=user,
            verb=cls.verb,
            object_id=object_id,
            body=body,
            nonce=self._count.to_bytes(16, "big"),
            created_ms=self._now_ms,
            expires_ms=self._now_ms + 60_000,
            key=user,
        )
        payload = encode(intent)
        signed = sign_value(signer(user), Context.INTENT, network_id=NETWORK_ID, payload=payload)
        return SignedIntent(intent, signed, sha256(payload))
