"""The IPv4 addresses of VMs, nodes and devices on the mesh. Part of the final state. Pure.

Nobody requests or chooses an address. Every replica assigns the next free one when it applies the operation that creates a VM
or advertises a node, so addresses cannot collide and cost no round of consensus.

1. There are no addresses until a quorum of voters has voted for the same range. A quorum can also replace the range; addresses
   outside the new one are then reassigned.
2. The search for a free address continues where the last one ended, so a freed address is reused as late as possible.
3. Each address is charged to a *sponsor*: the voter that wrote the operation, or that admitted the node that did. Half of the
   range is reserved for the voters in equal parts, so that Byzantine nodes cannot exhaust it.
4. A VM or node that got no address is retried when the VM is placed, and at every checkpoint.
5. An address is *unconfigured* if the VM's guest may have booted without it, until the lease holder reports otherwise.
6. From feature level 0.3.0, a device has an address while its account has an entry for it. It is always unconfigured, because
   only its gateway knows its configuration. Finding all devices means reading all value ids, so they are retried only when the
   range or the level changes.

| item | value |
|---|---|
| `range` | [range, the address at which the next search starts] |
| `vote/NODE_ID` | the range that the voter wants |
| `address/ID`, of a VM, node or device | [address, sponsor, whether it is configured] |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv4Network
from typing import Any, NamedTuple

from formation.core.errors import UsageError
from formation.core.event import Ipv4Configured, Ipv4RangeProposed, RecordKind
from formation.core.ids import public_key_of_node
from formation.core.model.ipv4_range import parse_ipv4_range
from formation.core.model.vm_networks import DEVICE_INFIX, device_id_at
from formation.releases import Capability
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import ValidatedOp
from formation.state.machine.cluster.features import Features
from formation.state.machine.object_table import VALUE, VM, ObjectTable
from formation.state.machine.writers import Writers

OBJECT_ID = "ipv4-range"
"""The object id of a vote."""
_RANGE, _VOTE, _ADDRESS = "range", "vote/", "address/"
_NODE = RecordKind.NODE.value
# Some programs reject addresses that end in .0 or .255.
_SKIPPED = (0, 255)


class Assignment(NamedTuple):
    """The address of one VM or node."""

    address: IPv4Address
    sponsor: str
    is_configured: bool


def capacity_of(network: IPv4Network) -> int:
    """Return the number of assignable addresses in a range."""
    return network.num_addresses // 256 * (256 - len(_SKIPPED))


class Addresses:
    """Final-state section with the range, the votes for it and the assignments. Methods return a void reason, or ""."""

    name = "ipv4"

    def __init__(self, objects: ObjectTable, writers: Writers, committee: CommitteeState, features: Features) -> None:
        self._objects, self._writers, self._committee, self._features = objects, writers, committee, features
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.range: IPv4Network | None = None
        self.votes: dict[str, str] = {}
        """Voter → the range that it wants."""
        self.assigned: dict[str, Assignment] = {}
        """Maps the id of a VM or node to its address."""
        self._next = 0
        self._taken: set[int] = set()
        self._sponsored: Counter[str] = Counter()

    def vote(self, op: ValidatedOp, event: Ipv4RangeProposed, *, is_upgraded: Callable[[], bool]) -> str:
        """Apply `ipv4.range_proposed`."""
        if op.object_id != OBJECT_ID:
            return f"the object id of the range must be {OBJECT_ID!r}"
        try:
            parse_ipv4_range(event.range, what="range")
        except UsageError as exc:
            return exc.message
        if self.range is None and not is_upgraded():
            return f"not all members run version {event.since}"
        self.votes[op.node_id] = event.range
        self.dirty.add(_VOTE + op.node_id)
        if self._count_votes():
            self._assign_missing()
            self.assign_devices()
        return ""

    def report(self, op: ValidatedOp, event: Ipv4Configured) -> str:
        """Apply `ipv4.configured`."""
        cell, held = self._objects.find(VM, op.object_id), self.assigned.get(op.object_id)
        if cell is None or cell.placed is None or cell.placed[0] != op.node_id:
            return "not the holder of the placement"
        if held is None or str(held.address) != event.address:
            return "the vm does not have this address"
        self._put(op.object_id, held._replace(is_configured=event.is_configured))
        return ""

    def assign(self, owner: str, *, node_id: str, is_configured: bool = True) -> None:
        """Give a VM or node an address on behalf of `node_id`, unless it has one or none is available."""
        if self.range is not None and owner not in self.assigned:
            self._assign(self.range, owner, self._sponsor_of(node_id), is_configured=is_configured)

    def _assign(self, network: IPv4Network, owner: str, sponsor: str, *, is_configured: bool) -> bool:
        if not self._has_room(network, sponsor):
            return False
        first, size = int(network.network_address), network.num_addresses
        candidates = (first + (self._next - first + step) % size for step in range(size))
        number = next(each for each in candidates if each % 256 not in _SKIPPED and each not in self._taken)
        self._next = number + 1
        self.dirty.add(_RANGE)
        self._put(owner, Assignment(IPv4Address(number), sponsor, is_configured))
        return True

    def assign_node(self, node_id: str) -> None:
        """Give a member an address, or free the address of a node that is no longer one."""
        if self._writers.is_member(public_key_of_node(node_id)):
            self.assign(node_id, node_id=node_id)
        else:
            self.release(node_id)

    def follow_value(self, value_id: str, *, node_id: str = "") -> None:
        """Assign or free a device's address, if this value is its entry. `node_id` has written the change."""
        if (
            self.range is None
            or not self._features.has(Capability.DEVICE_ADDRESSES.since)
            or (owner := device_id_at(value_id)) is None
        ):
            return
        cell = self._objects.find(VALUE, value_id)
        if cell is None or cell.value is None or not cell.value.is_present:
            self.release(owner)
        elif owner not in self.assigned:
            self._assign(self.range, owner, node_id and self._sponsor_of(node_id), is_configured=False)

    def assign_devices(self) -> None:
        """Give an address to each device that has none."""
        for value_id in sorted(each for each in self._objects.cells[VALUE] if DEVICE_INFIX in each):
            self.follow_value(value_id)

    def release(self, owner: str) -> None:
        """Free the address of a VM or node, if it has one."""
        held = self.assigned.pop(owner, None)
        if held is not None:
            self._taken.remove(int(held.address))
            self._sponsored[held.sponsor] -= 1
            self.dirty.add(_ADDRESS + owner)

    def sweep(self) -> None:
        """Follow changes of the committee, and retry the VMs and nodes that have no address. Called at every checkpoint."""
        for node_id in self.votes.keys() - set(self._committee.committee.node_ids):
            del self.votes[node_id]
            self.dirty.add(_VOTE + node_id)
        is_new = self._count_votes()
        self._assign_missing()
        if is_new:
            self.assign_devices()

    def _count_votes(self) -> bool:
        """Adopt a new range if a quorum wants it; return whether that happened."""
        committee = self._committee.committee
        counts = Counter(self.votes[node_id] for node_id in committee.node_ids if node_id in self.votes)
        wanted = next((IPv4Network(text) for text, count in counts.items() if count >= committee.quorum_size), None)
        if wanted is None or wanted == self.range:
            return False
        self.range = wanted
        if IPv4Address(self._next) not in wanted:
            self._next = int(wanted.network_address)
        self.dirty.add(_RANGE)
        for owner, held in list(self.assigned.items()):
            if held.address not in wanted:
                self.release(owner)
        return True

    def _assign_missing(self) -> None:
        if self.range is None:
            return
        for node_id in sorted(self._objects.cells[_NODE]):
            self.assign_node(node_id)
        # Remembering the refusals keeps a sweep cheap when thousands of VMs wait for a full range.
        refused: set[str] = set()
        for vm_id in sorted(self._objects.cells[VM].keys() - self.assigned.keys()):
            cell = self._objects.find(VM, vm_id)
            if cell is None or cell.is_deleted:
                continue
            holder = "" if cell.placed is None else cell.placed[0]
            if holder not in refused and not self._assign(
                self.range, vm_id, holder and self._sponsor_of(holder), is_configured=not holder
            ):
                refused.add(holder)

    def _sponsor_of(self, node_id: str) -> str:
        """Return the voter that answers for a node; "" if there is none."""
        key = public_key_of_node(node_id)
        return node_id if self._writers.may_vote(key) else self._writers.host_of(key)

    def _has_room(self, network: IPv4Network, sponsor: str) -> bool:
        """Whether an address is free that is in the sponsor's reserve or in nobody's."""
        voters = self._committee.committee.node_ids
        free_count = capacity_of(network) - len(self._taken)
        reserve = capacity_of(network) // (2 * len(voters))
        if sponsor and self._sponsored[sponsor] < reserve:
            return free_count > 0
        return free_count > sum(max(0, reserve - self._sponsored[voter]) for voter in voters)

    def _put(self, owner: str, held: Assignment) -> None:
        self.release(owner)
        self.assigned[owner] = held
        self._taken.add(int(held.address))
        self._sponsored[held.sponsor] += 1
        self.dirty.add(_ADDRESS + owner)

    def ids(self) -> Iterable[str]:
        """Return the ids of all items."""
        ids = [_VOTE + node_id for node_id in self.votes] + [_ADDRESS + owner for owner in self.assigned]
        return ids if self.range is None else [_RANGE, *ids]

    def dump(self, identity: str) -> Any:
        """Return an item's value as in the table above, or None for an unknown id."""
        if identity == _RANGE:
            return None if self.range is None else [str(self.range), self._next]
        if identity.startswith(_VOTE):
            return self.votes.get(identity.removeprefix(_VOTE))
        held = self.assigned.get(identity.removeprefix(_ADDRESS))
        return None if held is None else [int(held.address), held.sponsor, held.is_configured]

    def load(self, identity: str, value: Any) -> None:
        """Load a value produced by `dump`."""
        if identity == _RANGE:
            self.range, self._next = IPv4Network(value[0]), value[1]
        elif identity.startswith(_VOTE):
            self.votes[identity.removeprefix(_VOTE)] = value
        else:
            self._put(identity.removeprefix(_ADDRESS), Assignment(IPv4Address(value[0]), value[1], value[2]))
